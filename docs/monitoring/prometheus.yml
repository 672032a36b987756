# Scrapes three hosts. `job` has to be "multiraft" for the rules. Put these two files beside this one:
#   multiraft secret token /etc/multiraft/secret --role metrics > multiraft.token
#   multiraft secret ca /etc/multiraft/secret > multiraft.pem
global:
  scrape_interval: 15s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: multiraft
    scheme: https
    tls_config: {ca_file: multiraft.pem, server_name: multiraft}
    authorization: {credentials_file: multiraft.token}
    static_configs:
      - targets: ["10.0.0.1:8001", "10.0.0.2:8001", "10.0.0.3:8001"]
