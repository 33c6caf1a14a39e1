"""The parts of scripts/checks/private-values."""
