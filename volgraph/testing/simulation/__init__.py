"""Simulate a whole cluster under virtual time, and check the recorded history."""
