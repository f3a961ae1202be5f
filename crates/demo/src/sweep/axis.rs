//! The options that a sweep can vary. A sweep runs the load test for every combination of their values.

use clap::ArgMatches;

use crate::record::condition_list::NONE;

/// An option that accepts a list of values, e.g. `--clients 1,10`. A sweep runs each value.
#[derive(Clone, Copy, Debug)]
pub struct Axis {
    /// The name of the option, the JSON field and the CSV column.
    pub name: &'static str,
    /// The heading in tables and charts.
    pub title: &'static str,
    /// The template for [`Axis::describe`]. `#` stands for the value, and `(s)` for a plural ending.
    phrase: &'static str,
    /// The function that reads the option's numbers from the command line. `None` if its values are names.
    read_numbers: Option<fn(&ArgMatches, &str) -> Vec<String>>,
}

impl PartialEq for Axis {
    fn eq(&self, other: &Axis) -> bool {
        self.name == other.name
    }
}

impl Eq for Axis {}

impl Axis {
    pub const NODES: Axis =
        Axis { name: "nodes", title: "Nodes", phrase: "# node(s)", read_numbers: Some(read_list::<u16>) };
    pub const DOWN: Axis =
        Axis { name: "down", title: "Nodes down", phrase: "# node(s) down", read_numbers: Some(read_list::<u16>) };
    pub const CLIENTS: Axis =
        Axis { name: "clients", title: "Clients", phrase: "# client(s)", read_numbers: Some(read_list::<u32>) };
    pub const RATE: Axis =
        Axis { name: "rate", title: "Rate (req/s)", phrase: "rate #", read_numbers: Some(read_list::<f64>) };
    pub const PLACEMENT: Axis =
        Axis { name: "placement", title: "Placement", phrase: "# placement", read_numbers: None };

    pub const ELECTION: Axis = Axis { name: "election", title: "Election", phrase: "# election", read_numbers: None };
    pub const FAILURES: Axis = Axis { name: "failures", title: "Failures", phrase: "# failures", read_numbers: None };

    /// The two sides of `demo compare`. This axis is not an option, and its values are the user's text.
    pub const DIRECTORY: Axis = Axis { name: "directory", title: "Run", phrase: "#", read_numbers: None };

    /// All options, nested like loops: during a sweep, the first one changes least often and the last one most often.
    pub const ALL: [Axis; 7] =
        [Axis::NODES, Axis::DOWN, Axis::CLIENTS, Axis::RATE, Axis::PLACEMENT, Axis::ELECTION, Axis::FAILURES];

    pub fn is_numeric(self) -> bool {
        self.read_numbers.is_some()
    }

    /// Returns the values on the command line, in canonical form: equal numbers have the same text.
    pub fn values(self, matches: &ArgMatches) -> Vec<String> {
        match self.read_numbers {
            Some(read_numbers) => read_numbers(matches, self.name),
            None => read_raw(matches, self.name),
        }
    }

    /// Describes a value, e.g. `10 clients`.
    pub fn describe(self, value: &str) -> String {
        if self == Axis::FAILURES && value == NONE {
            return "no failures".to_owned();
        }
        let plural_ending = if value == "1" { "" } else { "s" };
        self.phrase.replace("(s)", plural_ending).replace('#', value)
    }
}

/// Returns an option's values as they were typed.
fn read_raw(matches: &ArgMatches, id: &str) -> Vec<String> {
    matches.get_raw(id).into_iter().flatten().map(|text| text.to_string_lossy().into()).collect()
}

/// Returns the values of an option that clap parsed as a list of `T`.
fn read_list<T: ToString + Clone + Send + Sync + 'static>(matches: &ArgMatches, id: &str) -> Vec<String> {
    matches.get_many::<T>(id).into_iter().flatten().map(T::to_string).collect()
}
