# Prometheus alerting rules. Load them with `rule_files: [alerts.yml]`. See docs/monitoring.md for the scrape configuration.
groups:
  - name: image-cloud
    rules:
      - alert: ImageCloudHasNoCoordinator
        expr: (sum(image_cloud_leader) or vector(0)) < 1
        for: 1m
        annotations:
          summary: The cluster has no coordinator, so writes and image views are unavailable. Run `client status` for the cause.
      - alert: ImageCloudNodeIsDown
        expr: up{job="image-cloud"} == 0
        for: 2m
        annotations:
          summary: "{{ $labels.instance }} is unreachable. Run `client status` to check whether its peers can reach it."
      - alert: ImageCloudWarns
        expr: image_cloud_warning == 1
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} has an active {{ $labels.about }} warning. Run `client status` for the suggested fix."
      - alert: ImageCloudRequestsFail
        expr: sum by (kind) (rate(image_cloud_requests_total{result="failed"}[5m])) > 0.01 * sum by (kind) (rate(image_cloud_requests_total[5m]))
        for: 5m
        annotations:
          summary: The error rate for {{ $labels.kind }} requests is above 1%. Run `client events` to see recent events.
      - alert: ImageCloudIsSlow
        expr: histogram_quantile(0.95, sum by (le) (rate(image_cloud_request_seconds_bucket{kind="write"}[5m]))) > 0.25
        for: 10m
        annotations:
          summary: p95 write latency is above 250 ms. Compare image_cloud_log_sync_seconds_total across nodes.
      - alert: ImageCloudLacksImageCopies
        expr: image_cloud_blobs{state="missing"} > 0
        for: 15m
        annotations:
          summary: "{{ $labels.instance }} is missing {{ $value }} stored images. Run `client status`, and do not replace another node yet."
      - alert: ImageCloudLostImages
        expr: max(image_cloud_blobs{state="lost"}) > 0
        for: 1m
        annotations:
          summary: No node has an intact copy of {{ $value }} stored images. See docs/storage.md for how to recover them.
