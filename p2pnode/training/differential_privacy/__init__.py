"""Makes training differentially private: it clips each sample's gradient, adds noise, and accounts for the budget."""
