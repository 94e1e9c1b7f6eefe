# Three servers on one host. They survive the loss of a container or a volume, but not the loss of the host.
#
# Copy env.example to .env and set the token. Then run `docker compose up -d` or `podman-compose up -d`. Other services
# reach the servers as node1, node2 and node3, or any of them as etcd. See docs/start/containers.md.
x-server: &server
  image: ${IMAGE:-quorate}
  user: ${RUN_AS:-1001:1001}
  read_only: true
  cap_drop: [ALL]
  security_opt: [no-new-privileges]
  restart: unless-stopped
  stop_grace_period: 90s
  env_file: .env
  secrets: [root-password]
  networks:
    default:
      aliases: [etcd]

x-environment: &environment
  QUORATE_TOKEN: ${QUORATE_TOKEN:?set it in .env to the output of openssl rand -hex 16}
  QUORATE_SERVER: https://node1:9345,https://node2:9345,https://node3:9345
  QUORATE_TLS_SAN: ${QUORATE_TLS_SAN:-etcd}
  QUORATE_METRICS_BIND_ADDRESS: 0.0.0.0
  QUORATE_WAIT_ON_REFUSAL: "true"

services:
  node1:
    <<: *server
    hostname: node1
    environment:
      <<: *environment
      QUORATE_ADVERTISE_HOST: node1
    volumes: [node1:/var/lib/quorate]
  node2:
    <<: *server
    hostname: node2
    environment:
      <<: *environment
      QUORATE_ADVERTISE_HOST: node2
    volumes: [node2:/var/lib/quorate]
  node3:
    <<: *server
    hostname: node3
    environment:
      <<: *environment
      QUORATE_ADVERTISE_HOST: node3
    volumes: [node3:/var/lib/quorate]

networks:
  default:

secrets:
  root-password:
    file: ${ROOT_PASSWORD_FILE:-/dev/null}

volumes:
  node1:
  node2:
  node3:
