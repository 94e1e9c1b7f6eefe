galaxy_info:
  role_name: quorate
  author: The quorate authors
  description: Runs etcd on one, three or five servers with quorate
  license: Apache-2.0
  min_ansible_version: "2.14"
  platforms:
    - name: Debian
      versions: [bookworm]
    - name: Ubuntu
      versions: [jammy, noble]
    - name: EL
      versions: ["8", "9"]
dependencies: []
