//! Validates JSON against its documented schema.

use boon::{Compiler, Draft, SchemaIndex, Schemas};
use serde_json::Value;

const SCHEMA_URL: &str = "https://localhost/schema";

/// A schema for validating many values, because compiling it costs far more than a validation.
pub struct CompiledSchema {
    schemas: Schemas,
    root: SchemaIndex,
}

impl CompiledSchema {
    pub fn new(schema: Value) -> CompiledSchema {
        let mut compiler = Compiler::new();
        compiler.set_default_draft(Draft::V2020_12);
        compiler.add_resource(SCHEMA_URL, schema).unwrap();
        let mut schemas = Schemas::new();
        let root = compiler.compile(SCHEMA_URL, &mut schemas).unwrap();
        CompiledSchema { schemas, root }
    }

    /// Describes how `value` violates the schema, or returns `None` if it is valid.
    pub fn find_violation(&self, value: &Value) -> Option<String> {
        self.schemas.validate(value, self.root).err().map(|error| format!("{error:#}"))
    }
}

/// Like [`CompiledSchema::find_violation`], for a single value.
pub fn find_violation(schema: &Value, value: &Value) -> Option<String> {
    CompiledSchema::new(schema.clone()).find_violation(value)
}
