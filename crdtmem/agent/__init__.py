"""The long-term memory of an agent."""
