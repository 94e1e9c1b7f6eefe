# Matches an IPv4 or IPv6 address, and no DNS name.
quorate_ip_pattern: '^[0-9.]+$|^.*:'
