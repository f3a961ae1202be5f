//! Forward-compatible JSON deserializers that skip unrecognized values from newer releases instead of failing the
//! entire response.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

/// Deserializes a value, returning `None` if it is unrecognized.
pub(crate) fn if_known<'de, D: Deserializer<'de>, T: DeserializeOwned>(deserializer: D) -> Result<Option<T>, D::Error> {
    Ok(serde_json::from_value(Value::deserialize(deserializer)?).ok())
}

/// Deserializes a list, skipping unrecognized items.
pub(crate) fn known_items<'de, D: Deserializer<'de>, T: DeserializeOwned>(deserializer: D) -> Result<Vec<T>, D::Error> {
    let items = Vec::<Value>::deserialize(deserializer)?;
    Ok(items.into_iter().filter_map(|item| serde_json::from_value(item).ok()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::election_cause::ElectionCause;
    use crate::network_faults::NetworkLinkFault;

    #[test]
    fn unknown_values_are_skipped() {
        #[derive(Deserialize)]
        #[serde(rename = "Answer")]
        struct ForwardCompatTestResponse {
            #[serde(deserialize_with = "if_known")]
            cause: Option<ElectionCause>,
            #[serde(deserialize_with = "known_items")]
            faults: Vec<NetworkLinkFault>,
        }
        let parse = |text: &str| serde_json::from_str::<ForwardCompatTestResponse>(text).unwrap();
        let current = parse(r#"{"cause": "silence", "faults": [{"peer": 2}]}"#);
        assert_eq!((current.cause, current.faults.len()), (Some(ElectionCause::Silence), 1));
        let newer = parse(r#"{"cause": "full_moon", "faults": [{"peer": 2, "is_haunted": true}, {"peer": 3}]}"#);
        assert_eq!((newer.cause, newer.faults.len()), (None, 1));
    }
}
