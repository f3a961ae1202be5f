//! Rewrites the schemas that utoipa derives into equivalent ones that client generators support.
//!
//! An enum is a `oneOf` of its variants, and a struct with a flattened field is an `allOf` of that field and the other
//! fields. Generators cannot name a variant that is defined inline, and cannot handle a `oneOf` inside an `allOf`.

use serde_json::{Map, Value, json};

const SCHEMA_PREFIX: &str = "#/components/schemas/";

type Schemas = Map<String, Value>;

pub(super) fn adapt_for_generators(document: &mut Value) {
    adapt_operations(&mut document["paths"]);
    if let Some(schemas) = document["components"]["schemas"].as_object_mut() {
        let names: Vec<String> = schemas.keys().cloned().collect();
        for name in &names {
            extract_variants(schemas, name);
        }
        for name in &names {
            distribute_common_fields(schemas, name);
        }
    }
}

/// Rewrites the schemas of all binary bodies and parameters under `value`, recursively.
fn adapt_operations(value: &mut Value) {
    let Some(object) = value.as_object_mut() else { return };
    for (key, child) in object {
        match key.as_str() {
            // utoipa describes a `[u8]` body as an array of integers.
            "application/octet-stream" | "image/png" => {
                child["schema"] = json!({ "type": "string", "format": "binary" });
            }
            "parameters" => {
                let Some(parameters) = child.as_array_mut() else { continue };
                for parameter in parameters {
                    remove_null(&mut parameter["schema"]);
                }
            }
            _ => adapt_operations(child),
        }
    }
}

/// Removes null from the values that a parameter allows. utoipa marks an optional parameter as nullable, although it
/// can only be absent, and generated clients then fail to convert a header parameter to text.
fn remove_null(schema: &mut Value) {
    if let Some(only_type) = other_than_null(&schema["type"]) {
        schema["type"] = only_type;
    } else if let Some(only_schema) = other_than_null(&schema["oneOf"]) {
        *schema = only_schema;
    }
}

/// If `choices` is a list of two types or schemas, one of which is null, returns the other one.
fn other_than_null(choices: &Value) -> Option<Value> {
    let is_null = |choice: &Value| choice == "null" || choice["type"] == "null";
    match choices.as_array()?.as_slice() {
        [first, second] if is_null(first) => Some(second.clone()),
        [first, second] if is_null(second) => Some(first.clone()),
        _ => None,
    }
}

/// Moves each object variant of the enum `name` to a schema of its own, such as `BatchOperationPut`.
fn extract_variants(schemas: &mut Schemas, name: &str) {
    let Some(mut variants) = schemas[name]["oneOf"].as_array().cloned() else { return };
    for variant in &mut variants {
        if let Some(tag) = variant_tag(variant) {
            let variant_name = format!("{name}{}", pascal_case(tag));
            let inline_schema = variant.take();
            *variant = add_schema(schemas, variant_name, inline_schema);
        }
    }
    schemas[name]["oneOf"] = variants.into();
}

/// Turns a struct with a flattened enum into an enum whose variants each have the struct's fields.
fn distribute_common_fields(schemas: &mut Schemas, name: &str) {
    let Some([flattened_enum, common_fields]) = schemas[name]["allOf"].as_array().map(Vec::as_slice) else { return };
    let Some(variants) = resolve(schemas, flattened_enum)["oneOf"].as_array() else { return };

    let mut extended_variants = Vec::new();
    for variant in variants {
        let Some(tag) = variant_tag(resolve(schemas, variant)) else { return };
        let variant_name = format!("{name}{}", pascal_case(tag));
        extended_variants.push((variant_name, json!({ "allOf": [variant, common_fields] })));
    }

    let mut references = Vec::new();
    for (variant_name, schema) in extended_variants {
        let reference = add_schema(schemas, variant_name, schema);
        references.push(reference);
    }
    if let Some(schema) = schemas[name].as_object_mut() {
        schema.remove("allOf");
        schema.insert("oneOf".to_owned(), references.into());
    }
}

/// Returns the JSON name of an object variant: the value of its tag field, or else the name of its only field.
fn variant_tag(variant: &Value) -> Option<&str> {
    if let Some(parts) = variant["allOf"].as_array() {
        // The variant wraps another type. utoipa puts the part with the tag field last, so search from the end.
        return parts.iter().rev().find_map(variant_tag);
    }
    let fields = variant["properties"].as_object()?;
    if let Some(tag) = fields.values().find_map(constant_value) {
        return Some(tag);
    }
    if fields.len() == 1 { fields.keys().next().map(String::as_str) } else { None }
}

/// Returns the value of a field that allows only one string, as a tag field does.
fn constant_value(field: &Value) -> Option<&str> {
    match field["enum"].as_array()?.as_slice() {
        [only] => only.as_str(),
        _ => None,
    }
}

/// Returns the schema that `schema` refers to, or `schema` itself if it is not a reference.
fn resolve<'a>(schemas: &'a Schemas, schema: &'a Value) -> &'a Value {
    let Some(reference) = schema["$ref"].as_str() else { return schema };
    let Some(name) = reference.strip_prefix(SCHEMA_PREFIX) else { return schema };
    schemas.get(name).unwrap_or(schema)
}

/// Adds a schema without replacing another, and returns a reference to it.
fn add_schema(schemas: &mut Schemas, mut name: String, schema: Value) -> Value {
    while schemas.contains_key(&name) {
        name += "Variant";
    }
    let reference = json!({ "$ref": format!("{SCHEMA_PREFIX}{name}") });
    schemas.insert(name, schema);
    reference
}

fn pascal_case(snake_case: &str) -> String {
    snake_case.split('_').map(capitalize).collect()
}

fn capitalize(word: &str) -> String {
    let (first, rest) = word.split_at_checked(1).unwrap_or(("", word));
    first.to_uppercase() + rest
}
