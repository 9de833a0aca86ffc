"""The engine's nftables rules, and its rules in the host's other firewalls."""
