"""A site's own data: checks against the schema, common statistics, tables, and whether joining was worth it."""
