"""Joins this member's history with that of the other members (SAFETY 130 and 131)."""
