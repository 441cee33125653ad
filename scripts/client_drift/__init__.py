"""The parts of scripts/newest_clients.py."""
