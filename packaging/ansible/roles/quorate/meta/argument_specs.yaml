argument_specs:
  main:
    short_description: Installs quorate and starts the servers as one cluster
    options:
      quorate_package:
        description: Path to a Debian package or an RPM, on the machine that runs ansible-playbook.
        type: path
      quorate_releases:
        description: Instead of quorate_package, the URL or the absolute path of a directory that `make release` built.
        type: str
      quorate_version:
        description: The version to install from quorate_releases.
        type: str
      quorate_public_key:
        description: Path to the public key that verifies the checksums in quorate_releases.
        type: path
      quorate_token:
        description: The cluster token.
        type: str
        required: true
        no_log: true
      quorate_group:
        description: The inventory group that contains the servers of the cluster.
        type: str
        default: quorate
      quorate_address:
        description: The IP address or DNS name at which the other servers can reach this host.
        type: str
      quorate_config:
        description: Additional options for config.yaml.
        type: dict
        default: {}
