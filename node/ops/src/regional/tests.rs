//! Pins the wire format, which released nodes depend on.

use atoll_api::wire;
use serde::{Deserialize, Serialize};

use super::*;
use std::collections::BTreeSet;

use atoll_api::ids::{OrganizationId, RegionOrdinal, SandboxId};
use uuid::Uuid;

use crate::audit::AuditQuery;
use crate::{CreateSandbox, SandboxReference};

/// Some of the operations as nodes of command version 1 encode them.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum V1Op {
    Create(Box<CreateSandbox>),
    Get { sandbox: SandboxReference },
    Stop { sandbox: SandboxReference, force: bool },
    ValidateSsh { token: String },
    Save { sandbox: SandboxReference },
}

#[test]
fn operations_are_encoded_as_in_command_version_1() {
    let sandbox = || SandboxReference::Name("s".into());
    let create = || CreateSandbox { name: Some("s".into()), ..Default::default() };
    for (v1, current) in [
        (V1Op::Create(create().into()), Create(create()).into()),
        (V1Op::Get { sandbox: sandbox() }, Get { sandbox: sandbox() }.into()),
        (V1Op::Stop { sandbox: sandbox(), force: true }, Stop { sandbox: sandbox(), force: true }.into()),
        (V1Op::Save { sandbox: sandbox() }, TakeRestorePoint { sandbox: sandbox() }.into()),
        (V1Op::ValidateSsh { token: "t".into() }, ValidateSsh { token: "t".into() }.into()),
    ] {
        let (written, current): (Vec<u8>, RegionOp) = (wire::encode(&v1).unwrap(), current);
        assert_eq!(wire::encode(&current).unwrap(), written);
        assert_eq!(wire::decode::<RegionOp>(&written).unwrap(), current);
    }
}

#[test]
fn a_rollback_keeps_its_released_name() {
    #[derive(Serialize)]
    enum Released {
        RestoreCheckpoint { sandbox: SandboxReference, checkpoint: String, memory: Option<bool> },
    }
    let sandbox = || SandboxReference::Name("s".into());
    let released = Released::RestoreCheckpoint { sandbox: sandbox(), checkpoint: "c".into(), memory: None };
    let written = wire::encode(&released).unwrap();
    let current: RegionOp = RollBack { sandbox: sandbox(), checkpoint: "c".into(), memory: None }.into();

    assert_eq!(current.name(), "RestoreCheckpoint");
    assert_eq!(wire::encode(&current).unwrap(), written);
    assert_eq!(wire::decode::<RegionOp>(&written).unwrap(), current);
}

#[test]
fn every_released_operation_keeps_a_unique_name() {
    let released = "Create Get List Start Stop Delete Pause SetEgress SetSecrets SetLabels SetPublic SetPublicPort \
        SetIntervals PreviewToken SignPreview ExpirePreview ExpirePreviews SigningKey GrantAccess \
        RotateSigningKey IssueSsh RevokeSsh ValidateSsh Touch Snapshot Fork Forks Ancestors Save \
        Archive Order Listed KeptOrder Resize Recover Metrics EntrypointLogs CreateVolume Volume \
        CreateBucket FindVolume ListVolumes UsersOfBucket VolumesOfRegion DeleteVolume SetTtl Usage \
        UsageOfRegion UseOfSandbox UseBySandbox UseBySandboxInRegion Audit AuditOfNode SetQuota \
        WatchInRegion MessagesOfRegion ResendInRegion";
    let names = RegionOp::NAMES.concat();

    for name in released.split(' ') {
        assert!(names.contains(&name), "{name} is gone");
    }
    assert_eq!(names.iter().collect::<BTreeSet<_>>().len(), names.len());
}

#[test]
fn an_unknown_operation_is_an_error() {
    #[derive(Serialize)]
    enum Later {
        Teleport { far: bool },
    }

    let error = wire::decode::<RegionOp>(&wire::encode(&Later::Teleport { far: true }).unwrap()).unwrap_err();

    assert!(error.to_string().contains("unknown operation `Teleport`"), "{error}");
}

/// The bytes come from the flat enum that released nodes use. Every subject has a case.
#[test]
fn operations_keep_their_released_encoding() {
    let id = || SandboxId::new(RegionOrdinal::new(1).unwrap(), [2; 14]);
    let organization_id = OrganizationId(Uuid::from_u128(3));
    let query = AuditQuery {
        organization_id,
        from_ms: None,
        to_ms: None,
        before: None,
        actor_id: None,
        action: None,
        target_type: None,
        target_id: None,
        status: None,
        limit: 5,
    };
    let cases: Vec<(RegionOp, &str)> = vec![
        (
            Get { sandbox: id().into() }.into(),
            "81a347657481a773616e64626f7881a24964d92430303031303230322d303230322d383230322d383230322d\
             303230323032303230323032",
        ),
        (
            Stop { sandbox: SandboxReference::Name("s".into()), force: true }.into(),
            "81a453746f7082a773616e64626f7881a44e616d65a173a5666f726365c3",
        ),
        (
            SetTtl { sandbox: id().into(), minutes: 300 }.into(),
            "81a653657454746c82a773616e64626f7881a24964d92430303031303230322d303230322d383230322d3832\
             30322d303230323032303230323032a76d696e75746573cd012c",
        ),
        (ValidateSsh { token: "t".into() }.into(), "81ab56616c696461746553736881a5746f6b656ea174"),
        (
            Fork {
                sandbox: id().into(),
                name: Some("f".into()),
                request: None,
                memory: Some(true),
                target: None,
            }
            .into(),
            "81a4466f726b84a773616e64626f7881a24964d92430303031303230322d303230322d383230322d38323032\
             2d303230323032303230323032a46e616d65a166a772657175657374c0a66d656d6f7279c3",
        ),
        (KeptOrder { number: 7 }.into(), "81a94b6570744f7264657281a66e756d62657207"),
        (VolumesOfRegion {}.into(), "81af566f6c756d65734f66526567696f6e80"),
        (
            UsersOfBucket { bucket_id: id() }.into(),
            "81ad55736572734f664275636b657481a96275636b65745f6964d92430303031303230322d303230322d3832\
             30322d383230322d303230323032303230323032",
        ),
        (
            UsageOfRegion { organization_id }.into(),
            "81ad55736167654f66526567696f6e81af6f7267616e697a6174696f6e5f6964c41000000000000000000000\
             000000000003",
        ),
        (
            AuditOfNode(query).into(),
            "81ab41756469744f664e6f64658aaf6f7267616e697a6174696f6e5f6964c410000000000000000000000000\
             00000003a766726f6d5f6d73c0a5746f5f6d73c0a66265666f7265c0a86163746f725f6964c0a6616374696f\
             6ec0ab7461726765745f74797065c0a97461726765745f6964c0a6737461747573c0a56c696d697405",
        ),
        (
            WatchInRegion { organization_id }.into(),
            "81ad5761746368496e526567696f6e81af6f7267616e697a6174696f6e5f6964c41000000000000000000000\
             000000000003",
        ),
    ];
    for (op, released) in cases {
        assert_eq!(hex::encode(wire::encode(&op).unwrap()), released, "{op:?}");
        assert_eq!(wire::decode::<RegionOp>(&hex::decode(released).unwrap()).unwrap(), op);
    }
}

#[test]
fn errors_with_a_cause_pass_between_releases() {
    use crate::OpError;

    #[derive(Debug, PartialEq, serde::Serialize, serde::Deserialize)]
    enum ReleasedError {
        Unavailable { message: String, retry_after_s: u32 },
    }
    let released = ReleasedError::Unavailable { message: "m".into(), retry_after_s: 5 };

    assert_eq!(wire::encode(&OpError::unavailable("m", 5)).unwrap(), wire::encode(&released).unwrap());
    assert_eq!(
        wire::decode::<OpError>(&wire::encode(&released).unwrap()).unwrap(),
        OpError::unavailable("m", 5)
    );
    assert_eq!(
        wire::decode::<ReleasedError>(&wire::encode(&OpError::save_pending("m")).unwrap()).unwrap(),
        released
    );
}
