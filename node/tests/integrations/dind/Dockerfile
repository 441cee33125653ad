# Stands in for docker:28.3.3-dind, so that the tests need no registry.
FROM debian-docker
COPY dockerd-entrypoint.sh /usr/local/bin/
ENTRYPOINT ["dockerd-entrypoint.sh"]
