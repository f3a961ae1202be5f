//! Rewrites the schemas that utoipa derives into equivalent ones that client generators support.

use serde_json::{Map, Value, json};

const SCHEMA_PREFIX: &str = "#/components/schemas/";

type Schemas = Map<String, Value>;

pub(super) fn adapt_for_generators(document: &mut Value) {
    adapt_operations(&mut document["paths"]);
    if let Some(schemas) = document["components"]["schemas"].as_object_mut() {
        let names: Vec<String> = schemas.keys().cloned().collect();
        names.iter().for_each(|name| name_variants(schemas, name));
        names.iter().for_each(|name| distribute_common_fields(schemas, name));
    }
}

fn adapt_operations(value: &mut Value) {
    for (key, child) in value.as_object_mut().into_iter().flatten() {
        match key.as_str() {
            // utoipa describes a `[u8]` body as an array of integers.
            "application/octet-stream" | "image/png" => {
                child["schema"] = json!({ "type": "string", "format": "binary" });
            }
            "parameters" => {
                child.as_array_mut().into_iter().flatten().for_each(|parameter| remove_null(&mut parameter["schema"]));
            }
            _ => adapt_operations(child),
        }
    }
}

/// An optional parameter can be absent, but not null. Generated clients fail to convert a nullable header to text.
fn remove_null(schema: &mut Value) {
    let other_than_null = |choices: &Value| match choices.as_array()?.as_slice() {
        [null, other] | [other, null] if null == "null" || null["type"] == "null" => Some(other.clone()),
        _ => None,
    };
    if let Some(only_type) = other_than_null(&schema["type"]) {
        schema["type"] = only_type;
    } else if let Some(only_schema) = other_than_null(&schema["oneOf"]) {
        *schema = only_schema;
    }
}

/// Moves each object variant of the enum `name` to a schema of its own, such as `BatchOperationPut`.
fn name_variants(schemas: &mut Schemas, name: &str) {
    let Some(mut variants) = schemas[name]["oneOf"].as_array().cloned() else { return };
    for variant in &mut variants {
        if let Some(tag) = variant_tag(variant) {
            let variant_name = format!("{name}{}", pascal_case(tag));
            *variant = add_schema(schemas, variant_name, variant.take());
        }
    }
    schemas[name]["oneOf"] = variants.into();
}

/// Turns a struct with a flattened enum into an enum whose variants each have the struct's fields.
fn distribute_common_fields(schemas: &mut Schemas, name: &str) {
    let Some([flattened, fields]) = schemas[name]["allOf"].as_array().map(Vec::as_slice) else { return };
    let Some(variants) = resolve(schemas, flattened)["oneOf"].as_array() else { return };
    let extend = |variant: &Value| {
        let tag = variant_tag(resolve(schemas, variant))?;
        Some((format!("{name}{}", pascal_case(tag)), json!({ "allOf": [variant, fields] })))
    };
    let Some(extended) = variants.iter().map(extend).collect::<Option<Vec<_>>>() else { return };
    let variants: Value = extended.into_iter().map(|(name, schema)| add_schema(schemas, name, schema)).collect();
    if let Some(schema) = schemas[name].as_object_mut() {
        schema.remove("allOf");
        schema.insert("oneOf".to_owned(), variants);
    }
}

/// Returns the JSON name of an object variant: the value of its tag field, or else the name of its only field.
fn variant_tag(variant: &Value) -> Option<&str> {
    if let Some(parts) = variant["allOf"].as_array() {
        return parts.iter().rev().find_map(variant_tag);
    }
    let fields = variant["properties"].as_object()?;
    let tag = fields.values().find_map(|field| match field["enum"].as_array()?.as_slice() {
        [only] => only.as_str(),
        _ => None,
    });
    tag.or_else(|| fields.keys().next().filter(|_| fields.len() == 1).map(String::as_str))
}

/// Returns the schema that `schema` refers to, or `schema` itself if it is not a reference.
fn resolve<'a>(schemas: &'a Schemas, schema: &'a Value) -> &'a Value {
    schema["$ref"].as_str().and_then(|target| schemas.get(target.strip_prefix(SCHEMA_PREFIX)?)).unwrap_or(schema)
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
    let capitalize = |word: &str| {
        let (first, rest) = word.split_at_checked(1).unwrap_or(("", word));
        first.to_uppercase() + rest
    };
    snake_case.split('_').map(capitalize).collect()
}
