//! Validates JSON against its documented schema.

use boon::{Compiler, Draft, Schemas};
use serde_json::Value;

const SCHEMA_URL: &str = "https://localhost/schema";

/// Describes how `value` violates `schema`, or returns `None` if it is valid.
pub fn find_violation(schema: &Value, value: &Value) -> Option<String> {
    let (mut schemas, mut compiler) = (Schemas::new(), Compiler::new());
    compiler.set_default_draft(Draft::V2020_12);
    compiler.add_resource(SCHEMA_URL, schema.clone()).unwrap();
    let schema = compiler.compile(SCHEMA_URL, &mut schemas).unwrap();
    schemas.validate(value, schema).err().map(|error| format!("{error:#}"))
}
