//! `report.json`: the machine-readable report.

use crate::analyze::report::RunReport;

/// Serializes the report as indented JSON.
pub(super) fn render_run_report(report: &RunReport) -> String {
    // Serialization cannot fail, because all map keys are string-like and every field is serializable.
    serde_json::to_string_pretty(report).unwrap_or_default() + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_fixtures::sample_report;

    #[test]
    fn metrics_block_has_stable_field_names() {
        let value: serde_json::Value =
            serde_json::from_str(&render_run_report(&sample_report().with_derived_conditions())).unwrap();
        let keys = |value: &serde_json::Value| {
            let mut keys: Vec<String> = value.as_object().unwrap().keys().cloned().collect();
            keys.sort();
            keys.join(" ")
        };
        assert_eq!(keys(&value["metrics"]), "latency_ms requests_per_sec success_rate");
        assert_eq!(keys(&value["metrics"]["latency_ms"]), "max mean min p50 p90 p95 p99 p999");
        assert_eq!(value["by_node"]["2"]["count"], 20);
        assert_eq!(value["elections"][1]["standings"][0]["load"], 0.25);
    }
}
