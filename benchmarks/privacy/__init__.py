"""What differential privacy and secure aggregation hide, and what they cost."""
