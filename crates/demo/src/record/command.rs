//! The command line that repeats a run.

use std::collections::BTreeMap;
use std::fmt;

use image_cloud_base::cli::ShellSyntax;
use serde::{Deserialize, Serialize};

/// The values of each option, by its long name. A flag has no values. The command is safe to record, because secrets
/// are never passed as arguments.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct RunCommand(pub BTreeMap<String, Vec<String>>);

impl RunCommand {
    pub fn has(&self, option: &str) -> bool {
        self.0.contains_key(option)
    }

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
            if values.is_empty() {
                words.push(format!("--{option}"));
            }
            for value in values {
                if value.starts_with('-') {
                    // As a separate word, the value would be parsed as an option.
                    words.push(format!("--{option}={value}"));
                } else {
                    words.push(format!("--{option}"));
                    words.push(value.clone());
                }
            }
        }
        let quoted: Vec<_> = words.iter().map(|word| ShellSyntax::NATIVE.quote(word)).collect();
        formatter.write_str(&quoted.join(" "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_has_its_flags_and_every_value() {
        let mut command = RunCommand::default().with("images", "-a");
        command.0.insert("attach".to_owned(), vec!["one".to_owned(), "two".to_owned()]);
        command.0.insert("exit".to_owned(), Vec::new());
        assert_eq!(command.to_string(), "demo --attach one --attach two --exit --images=-a");
    }
}
