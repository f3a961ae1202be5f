//! Checks that each variant has one name in flags, JSON, reports and their schema, and that released names remain.

use clap::ValueEnum;
use image_cloud_base::cli::variants;
use image_cloud_base::config::{ElectionConfig, ElectionStrategyName};
use image_cloud_client::jobs::PlacementPolicy;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::job::ImageJobKind;
use serde::Serialize;
use serde_json::{Value, json};

use crate::cluster::election_rule::ElectionRule;
use crate::load::request_plan::OperationMix;
use crate::load::request_record::LoadRequestKind;

fn check_names<T: ValueEnum + Serialize>(released: &[&str]) {
    for name in released {
        assert!(variants::parse::<T>(name).is_some(), "{name}");
    }
    for variant in T::value_variants() {
        assert_eq!(json!(variant), variants::name(variant));
    }
}

#[test]
fn flags_and_json_use_the_released_names() {
    check_names::<OperationMix>(&["seal", "label", "mix", "share"]);
    check_names::<PlacementPolicy>(&["load", "round-robin", "single"]);
    check_names::<ElectionStrategyName>(&["bully", "raft"]);
    check_names::<ElectionRule>(&["load", "highest-id", "raft"]);
}

#[test]
fn recorded_names_round_trip() {
    for &policy in variants::all::<PlacementPolicy>() {
        assert_eq!(variants::parse(policy.as_str()), Some(policy));
    }
    for &kind in ImageJobKind::ALL {
        assert_eq!(LoadRequestKind::from(kind).name(), kind.to_string());
    }
    for &kind in variants::all::<LoadRequestKind>() {
        assert_eq!(LoadRequestKind::from_name(kind.name()), Some(kind));
    }
}

#[test]
fn every_election_rule_is_recognized_by_its_settings() {
    for &rule in variants::all::<ElectionRule>() {
        let mut config = ElectionConfig::default();
        rule.apply(&mut config, 2);
        let prefers_highest_id = config.prefer == [NodeId(2), NodeId(1)];
        assert_eq!(ElectionRule::from_settings(config.strategy, prefers_highest_id), rule);
    }
}

#[test]
fn report_schema_lists_every_operation_and_policy() {
    let schema: Value = serde_json::from_str(include_str!("../../../../docs/report.schema.json")).unwrap();
    let operations = &schema["properties"]["run"]["properties"]["operation"]["enum"];
    let policies = &schema["properties"]["conditions"]["properties"]["placement"]["enum"];
    assert_eq!(*operations, json!(variants::all::<OperationMix>()), "update docs/report.schema.json");
    assert_eq!(*policies, json!(variants::all::<PlacementPolicy>()), "update docs/report.schema.json");
}
