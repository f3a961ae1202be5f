//! The command line that repeats a run.

use std::collections::BTreeMap;
use std::fmt;

use image_cloud_base::cli::ShellSyntax;
use serde::{Deserialize, Serialize};

/// The values of each option, by its long name. A flag has none. Secrets are never arguments.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct RunCommand(pub BTreeMap<String, Vec<String>>);

impl RunCommand {
    pub fn with(&self, option: &str, value: impl ToString) -> RunCommand {
        let mut command = self.clone();
        command.0.insert(option.to_owned(), vec![value.to_string()]);
        command
    }

    pub fn without(mut self, option: &str) -> RunCommand {
        self.0.remove(option);
        self
    }
}

impl fmt::Display for RunCommand {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut words = vec!["demo".to_owned()];
        for (option, values) in &self.0 {
            words.extend(values.is_empty().then(|| format!("--{option}")));
            for value in values {
                match value.starts_with('-') {
                    true => words.push(format!("--{option}={value}")),
                    false => words.extend([format!("--{option}"), value.clone()]),
                }
            }
        }
        formatter.write_str(&Vec::from_iter(words.iter().map(|word| ShellSyntax::NATIVE.quote(word))).join(" "))
    }
}
