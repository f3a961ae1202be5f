//! Forward-compatible JSON deserializers that skip unrecognized values from newer releases instead of failing the
//! entire response.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

/// Deserializes a value, returning `None` if it is unrecognized.
pub fn if_known<'de, D: Deserializer<'de>, T: DeserializeOwned>(from: D) -> Result<Option<T>, D::Error> {
    Ok(serde_json::from_value(Value::deserialize(from)?).ok())
}

/// Deserializes a list, skipping unrecognized items.
pub fn known_items<'de, D: Deserializer<'de>, T: DeserializeOwned>(from: D) -> Result<Vec<T>, D::Error> {
    let items = Vec::<Value>::deserialize(from)?;
    Ok(items.into_iter().filter_map(|item| serde_json::from_value(item).ok()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::election_cause::Cause;
    use crate::protocol::network_faults::LinkFault;

    #[test]
    fn unknown_values_in_an_answer_are_skipped() {
        #[derive(Deserialize)]
        struct Answer {
            #[serde(deserialize_with = "if_known")]
            cause: Option<Cause>,
            #[serde(deserialize_with = "known_items")]
            faults: Vec<LinkFault>,
        }
        let read = |text: &str| serde_json::from_str::<Answer>(text).unwrap();
        let known = read(r#"{"cause": "silence", "faults": [{"peer": 2}]}"#);
        assert_eq!((known.cause, known.faults.len()), (Some(Cause::Silence), 1));
        let later = read(r#"{"cause": "full_moon", "faults": [{"peer": 2, "is_haunted": true}, {"peer": 3}]}"#);
        assert_eq!((later.cause, later.faults.len()), (None, 1));
    }
}
