# One server, which other services reach as etcd.
#
# Copy env.example to .env and set the token. Then run `docker compose -f compose.single.yaml up -d`, or the same with
# podman-compose. See docs/start/containers.md.
services:
  etcd:
    image: ${IMAGE:-quorate}
    hostname: etcd
    user: ${RUN_AS:-1001:1001}
    read_only: true
    cap_drop: [ALL]
    security_opt: [no-new-privileges]
    restart: unless-stopped
    stop_grace_period: 90s
    env_file: .env
    environment:
      QUORATE_TOKEN: ${QUORATE_TOKEN:?set it in .env to the output of openssl rand -hex 16}
      QUORATE_ADVERTISE_HOST: etcd
      QUORATE_METRICS_BIND_ADDRESS: 0.0.0.0
      QUORATE_WAIT_ON_REFUSAL: "true"
    secrets: [root-password]
    volumes: [etcd:/var/lib/quorate]

secrets:
  root-password:
    file: ${ROOT_PASSWORD_FILE:-/dev/null}

volumes:
  etcd:
