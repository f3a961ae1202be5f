//! Turns the light theme of `chart.css` into presentation attributes, so that files and pages share their styles.
//!
//! With the rule `svg .grid { stroke: var(--grid); }`, a line of that class gets `stroke="#e1e5ea" class="grid"`. The
//! class has no effect in a file, but tells whoever edits the file what the element is.

use std::collections::BTreeMap;
use std::sync::LazyLock;

/// The charts' stylesheet, with light and dark variants.
pub(crate) const STYLE: &str = include_str!("chart.css");

/// These properties are not part of SVG 1.1.
const PAGE_ONLY_PROPERTIES: [&str; 2] = ["paint-order", "vector-effect"];
/// Replaces the pages' `system-ui`, which only browsers know on every system.
const FILE_FONTS: &str = "Arial, Helvetica, sans-serif";

static RULES: LazyLock<Vec<Rule>> = LazyLock::new(|| STYLE.lines().filter_map(parse_rule).collect());

type Properties = BTreeMap<&'static str, &'static str>;

struct Rule {
    /// An element's name, or a dot and a class.
    selector: &'static str,
    properties: Properties,
}

/// Returns the attributes of an element, such as `text`, that has the space-separated `classes`.
pub(super) fn for_element(element: &str, classes: &str) -> String {
    format_attributes(&properties_of(element, classes), classes)
}

/// Like [`for_element`], but also sets `property` to `color`.
pub(super) fn with_color(element: &str, classes: &str, property: &'static str, color: &'static str) -> String {
    let mut properties = properties_of(element, classes);
    properties.insert(property, color);
    format_attributes(&properties, classes)
}

/// A later rule overrides an earlier one. Browsers agree, because the stylesheet lists elements before classes.
fn properties_of(element: &str, classes: &str) -> Properties {
    let mut properties = Properties::new();
    for rule in RULES.iter() {
        let applies = match rule.selector.strip_prefix('.') {
            Some(selected) => classes.split(' ').any(|class| class == selected),
            None => rule.selector == element,
        };
        if applies {
            properties.extend(&rule.properties);
        }
    }
    properties
}

fn format_attributes(properties: &Properties, classes: &str) -> String {
    let attributes: String = properties.iter().map(|(name, value)| format!("{name}=\"{value}\" ")).collect();
    format!("{attributes}class=\"{classes}\"")
}

/// Parses a line of the form `svg SELECTOR { NAME: VALUE; NAME: VALUE; }`.
fn parse_rule(line: &'static str) -> Option<Rule> {
    let (selector, block) = line.strip_prefix("svg ")?.split_once(" { ")?;
    let mut properties = Properties::new();
    for declaration in block.strip_suffix("; }")?.split("; ") {
        let (name, value) = declaration.split_once(": ")?;
        if name == "font-family" {
            properties.insert(name, FILE_FONTS);
        } else if !PAGE_ONLY_PROPERTIES.contains(&name) {
            properties.insert(name, resolve_variable(value)?);
        }
    }
    Some(Rule { selector, properties })
}

/// Replaces `var(--name)` with the variable's first definition, which is in the light theme.
fn resolve_variable(value: &'static str) -> Option<&'static str> {
    let Some(reference) = value.strip_prefix("var(") else { return Some(value) };
    let name = reference.strip_suffix(')')?;
    let (_, after_name) = STYLE.split_once(&format!("{name}: "))?;
    let (definition, _) = after_name.split_once(';')?;
    Some(definition)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_rule_of_the_stylesheet_is_understood() {
        assert_eq!(RULES.len(), STYLE.matches("svg ").count());
        assert!(RULES.is_sorted_by_key(|rule| rule.selector.starts_with('.')), "elements must precede classes");
        for rule in RULES.iter() {
            let name = rule.selector.trim_start_matches('.');
            assert!(name.chars().all(|character| character.is_ascii_alphanumeric() || character == '-'), "{name}");
        }
    }

    #[test]
    fn attributes_have_the_light_colors_of_the_last_matching_rule() {
        assert_eq!(for_element("rect", "ground"), r##"fill="#ffffff" class="ground""##);
        assert!(for_element("text", "end").starts_with(r##"fill="#1b1f24""##));
        assert!(for_element("text", "tick end").starts_with(r##"fill="#5b6570""##));
        assert!(with_color("text", "tick", "fill", "red").starts_with(r#"fill="red""#));
    }
}
