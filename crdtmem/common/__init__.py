"""Small helpers that several packages use. None of them knows a replica, a fact or a node."""
