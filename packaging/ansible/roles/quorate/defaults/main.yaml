# Path to a Debian package or an RPM, on the machine that runs ansible-playbook.
quorate_package: ""
# Instead of quorate_package, the https:// URL or the absolute path of a directory that `make release` built, and the
# version to install from it. The machine that runs ansible-playbook downloads and verifies each host's package.
quorate_releases: ""
quorate_version: ""
# Path to the publisher's public key. If it is set, the checksums in quorate_releases must have a valid signature.
quorate_public_key: ""
# The cluster token, which must be the same on all hosts. Generate it with `openssl rand -hex 16` and keep it in a
# vault.
quorate_token: ""
# The inventory group that contains the servers of the cluster.
quorate_group: quorate
# The IP address or DNS name at which the other servers can reach this host.
quorate_address: "{{ ansible_host | default(inventory_hostname) }}"
# Options for /etc/quorate/config.yaml, with the same names and values as in that file. They override the role's own.
quorate_config: {}
