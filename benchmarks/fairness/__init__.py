"""Searches for schedules in which attackers keep an honest site from counting, or slow the network down."""
