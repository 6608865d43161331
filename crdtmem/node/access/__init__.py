"""API keys: their records, the rights that they grant, and the check of every request."""
