//! Validates JSON against its documented schema.

use boon::{Compiler, Draft, Schemas};
use serde_json::Value;

const ADDRESS: &str = "https://localhost/schema";

/// Describes how `value` violates `schema`, or returns `None` if it is valid.
pub fn fault(schema: &Value, value: &Value) -> Option<String> {
    let (mut schemas, mut compiler) = (Schemas::new(), Compiler::new());
    compiler.set_default_draft(Draft::V2020_12);
    compiler.add_resource(ADDRESS, schema.clone()).unwrap();
    let schema = compiler.compile(ADDRESS, &mut schemas).unwrap();
    schemas.validate(value, schema).err().map(|fault| format!("{fault:#}"))
}
