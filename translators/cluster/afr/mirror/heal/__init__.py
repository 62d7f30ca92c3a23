"""What both healers share."""
