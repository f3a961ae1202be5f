//! The conditions that really applied to a run. Headers, comparisons, merges and sweeps read only this list.
//!
//! ```text
//! clients: 50
//! delay: unknown         the attached nodes did not report it
//! timeout: 2 s | 30 s    a merge of runs that differed
//! limits.side: 99        a node setting; listed only if it is not the default
//! ```
//!
//! A value is the text that users see. Equal conditions have equal text, whether an option, a variable or the
//! configuration set them. [`catalog`] defines each condition.

pub(crate) mod catalog;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use self::catalog::MergeRule;
pub(crate) use super::settings::{Condition, ConditionList};

/// The value of a condition that did not apply, such as the rate of a closed loop.
pub(crate) const NONE: &str = "none";
pub(crate) const UNKNOWN: &str = "unknown";
/// The failures of a run that injected the scenario into nodes that also fail at random.
const SCENARIO_AND_RANDOM: &str = "scenario and random";
/// Separates the values of merged runs that differed.
const SEPARATOR: &str = " | ";

impl Condition {
    pub fn text(&self) -> &str {
        self.value.as_deref().unwrap_or(UNKNOWN)
    }
}

impl fmt::Display for Condition {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}: {}", self.name, self.text())
    }
}

/// A condition that is not known to be equal in two runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Difference {
    pub name: String,
    values: [String; 2],
}

impl Difference {
    /// Returns whether both values are known, so that they certainly differ.
    pub fn is_known(&self) -> bool {
        self.values.iter().all(|text| is_known(text))
    }
}

impl fmt::Display for Difference {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [left, right] = &self.values;
        if left == right {
            write!(formatter, "{} {left} in both", self.name)
        } else {
            write!(formatter, "{} {left} vs. {right}", self.name)
        }
    }
}

impl ConditionList {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = &Condition> {
        self.0.iter()
    }

    pub fn get(&self, name: &str) -> Option<&Condition> {
        self.iter().find(|condition| condition.name == name)
    }

    pub fn text(&self, name: &str) -> &str {
        match self.get(name) {
            Some(condition) => condition.text(),
            // The demo's own nodes have the default of every setting that is not listed.
            None if name.contains('.') && self.text("cluster") == "local" => "default",
            None => UNKNOWN,
        }
    }

    /// Returns e.g. `release build`, or `release demo, debug nodes`.
    pub fn describe_builds(&self) -> String {
        let demo = self.text("build");
        let nodes = self.text("node build");
        if nodes == demo || self.text("cluster") == "local" {
            format!("{demo} build")
        } else if nodes == UNKNOWN {
            format!("{demo} demo")
        } else {
            format!("{demo} demo, {nodes} nodes")
        }
    }

    /// Replaces the value of a listed condition.
    pub fn set(&mut self, name: &str, value: impl ToString) {
        if let Some(condition) = self.0.iter_mut().find(|condition| condition.name == name) {
            condition.value = Some(value.to_string());
        }
    }

    /// Returns the conditions except those that go without saying, such as the absence of a ramp.
    pub fn notable(&self) -> impl Iterator<Item = &Condition> {
        self.iter().filter(|condition| !catalog::goes_without_saying(condition))
    }

    /// Returns the conditions that differ or are unknown. Runs are expected to differ in their seeds.
    pub fn differences(&self, other: &ConditionList) -> Vec<Difference> {
        let mut differences = Vec::new();
        for (name, texts) in side_by_side(&[self, other]) {
            let is_equal = texts[0] == texts[1] && is_known(texts[0]);
            if !is_equal && name != "seed" {
                let values = [texts[0].to_owned(), texts[1].to_owned()];
                differences.push(Difference { name: name.to_owned(), values });
            }
        }
        differences
    }

    /// Returns the conditions that are the same in all lists.
    pub fn common(lists: &[&ConditionList]) -> ConditionList {
        let mut rows = side_by_side(lists);
        rows.retain(|(_, texts)| texts.iter().all(|text| *text == texts[0]));
        ConditionList(rows.iter().map(|(name, texts)| from_text(name, texts[0])).collect())
    }

    /// Returns the names of the conditions that have several known values, except the seed.
    pub fn varying(lists: &[&ConditionList]) -> Vec<String> {
        let mut names = Vec::new();
        for (name, texts) in side_by_side(lists) {
            let known: BTreeSet<&str> = texts.into_iter().filter(|text| is_known(text)).collect();
            if known.len() > 1 && name != "seed" {
                names.push(name.to_owned());
            }
        }
        names
    }

    /// Returns the conditions of concurrent runs taken together. The order of the lists does not matter.
    pub fn merge(lists: &[&ConditionList]) -> ConditionList {
        let mut merged = Vec::new();
        for (name, texts) in side_by_side(lists) {
            let values: Vec<&str> = texts.iter().flat_map(|text| text.split(SEPARATOR)).collect();
            merged.push(from_text(name, &merge_values(catalog::merge_rule(name), &values)));
        }
        ConditionList(merged)
    }

    /// Returns the conditions in which merged runs should have agreed, but are known to differ.
    pub fn disagreements(&self) -> impl Iterator<Item = &Condition> {
        self.iter().filter(|condition| {
            let known_values = condition.text().split(SEPARATOR).filter(|text| is_known(text)).count();
            known_values > 1 && catalog::merge_rule(&condition.name) != MergeRule::PerMachine
        })
    }
}

fn is_known(text: &str) -> bool {
    text.split(SEPARATOR).all(|value| value != UNKNOWN)
}

fn from_text(name: &str, text: &str) -> Condition {
    Condition { name: name.to_owned(), value: (text != UNKNOWN).then(|| text.to_owned()) }
}

/// Returns each name that any list has, in the catalog's order, with its text in each list.
fn side_by_side<'a>(lists: &[&'a ConditionList]) -> Vec<(&'a str, Vec<&'a str>)> {
    // The demo's own nodes have the default of every setting that is not listed.
    let unlisted_settings: Vec<&str> =
        lists.iter().map(|list| if list.text("cluster") == "local" { "default" } else { UNKNOWN }).collect();
    let unknowns = vec![UNKNOWN; lists.len()];

    let mut texts_by_name = BTreeMap::new();
    for (index, list) in lists.iter().enumerate() {
        for condition in list.iter() {
            let is_node_setting = condition.name.contains('.');
            let unlisted = if is_node_setting { &unlisted_settings } else { &unknowns };
            let texts = texts_by_name.entry(condition.name.as_str()).or_insert_with(|| unlisted.clone());
            texts[index] = condition.text();
        }
    }
    let mut rows = Vec::from_iter(texts_by_name);
    rows.sort_by_key(|(name, _)| catalog::position(name));
    rows
}

fn merge_values(rule: MergeRule, values: &[&str]) -> String {
    let mut distinct: BTreeSet<String> = values.iter().map(|value| (*value).to_owned()).collect();
    match rule {
        MergeRule::Same | MergeRule::PerMachine => {}
        MergeRule::Any => {
            if distinct.len() > 1 {
                distinct.remove(NONE);
            }
            // All machines see the random failures, but only one injects the scenario.
            if distinct.contains(SCENARIO_AND_RANDOM) {
                distinct.remove("random");
            }
        }
        MergeRule::Sum => {
            let mut numbers: Vec<f64> = values.iter().filter_map(|value| value.parse().ok()).collect();
            // The rounding of a sum depends on the order of its terms.
            numbers.sort_by(f64::total_cmp);
            if !numbers.is_empty() {
                distinct.retain(|value| value.parse::<f64>().is_err());
                // The lower precision hides rounding errors, so that three thirds of a rate add up to the rate.
                let sum = numbers.iter().sum::<f64>() as f32;
                distinct.insert(sum.to_string());
            }
        }
    }
    Vec::from_iter(distinct).join(SEPARATOR)
}
