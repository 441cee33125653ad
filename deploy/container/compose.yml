# One node in a container. Its image comes from deploy/package.sh:
#   docker load --input target/packages/atoll-image-*.tar
#   docker compose --file deploy/container/compose.yml up --detach
#   docker compose --file deploy/container/compose.yml exec atoll cat /var/lib/atoll.runner/first-key
services:
  atoll:
    image: atoll:latest
    pull_policy: never
    # Sandboxes are namespaces, mounts and control groups of its own.
    privileged: true
    cgroup: private
    restart: unless-stopped
    environment: { ATOLL_NAME: n1 }
    # Clients on this machine only. For others, publish only HTTPS (9101) and SSH (9102): see docs/operate/kubernetes.md.
    ports: ["127.0.0.1:9100-9102:9100-9102"]
    volumes:
      - /dev:/dev
      - node:/var/lib/atoll
      - runner:/var/lib/atoll.runner
      - cache:/var/cache/atoll
volumes: { node: , runner: , cache: }
