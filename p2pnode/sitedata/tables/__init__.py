"""Tables without code, from the file to the prediction. Only `task` imports torch."""
