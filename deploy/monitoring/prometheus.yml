# Scrapes every node of a cluster, also those that join later. Put the addresses of two or three nodes below `http_sd_configs`, and the
# administrator's API key into the file that is named there. Let only Prometheus read that file: the key can do everything.
global:
  scrape_interval: 15s
rule_files: [alerts.yml]
# To be told of alerts, run an Alertmanager and name it here:
# alerting: { alertmanagers: [{ static_configs: [{ targets: ["127.0.0.1:9093"] }] }] }
scrape_configs:
  - job_name: atoll
    authorization: { type: Bearer, credentials_file: /etc/prometheus/atoll.key }
    # For nodes that advertise HTTPS with the cluster's own CA, copy ca.pem from a node's data directory:
    # tls_config: { ca_file: /etc/prometheus/atoll-ca.pem }
    http_sd_configs:
      - url: http://127.0.0.1:9100/metrics/targets
        authorization: { type: Bearer, credentials_file: /etc/prometheus/atoll.key }
