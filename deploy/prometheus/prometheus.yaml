# A scrape configuration to begin with: name your hosts.
scrape_configs:
  - job_name: dledger
    scrape_interval: 15s
    # Of a cluster made with --secure:
    # scheme: https
    # tls_config: {ca_file: /etc/prometheus/ca.pem}
    # authorization: {credentials_file: /etc/prometheus/metrics.token}
    static_configs:
      - targets: ["10.0.0.1:10913", "10.0.0.2:10913", "10.0.0.3:10913"]
  # The relays of an outbox. With this prefix, an alert fires even if none has ever run.
  # - job_name: dledger-outbox-shop
  #   static_configs:
  #     - targets: ["10.0.0.4:9464"]
rule_files: [alerts.yaml]
