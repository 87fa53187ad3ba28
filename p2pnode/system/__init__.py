"""Files, text and signals: what the other packages need from the operating system."""
