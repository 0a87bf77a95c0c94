//! Each call of the CSI services: repeated, many at once, and wrong, with the code that the specification names.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use blkrepl_csi::messages::*;
use blkrepl_tests::cluster::COMMAND_LIMIT;
use blkrepl_tests::fleet::Fleet;
use blkrepl_tests::proc::Proc;
use blkrepl_tests::wait::wait_for;
use prost::Message;
use tonic::Code::{
    self, Aborted, AlreadyExists, FailedPrecondition, Internal, InvalidArgument, NotFound, OutOfRange,
};
use tonic::transport::{Channel, Endpoint};

use crate::plugin::{on_host, with_plugin};

const MIB: i64 = 1 << 20;

struct Csi {
    channel: Channel,
    runtime: tokio::runtime::Runtime,
    plugin: Proc,
}

trait Body: Message + std::fmt::Debug + Default + Clone + PartialEq + 'static {}
impl<T: Message + std::fmt::Debug + Default + Clone + PartialEq + 'static> Body for T {}

impl Csi {
    fn start(fleet: &Fleet) -> Result<Self> {
        let mut command = on_host(
            fleet,
            "exec $DRIVER plugin --endpoint unix://csi.sock --admin driver --host a --host-dir a",
        );
        let plugin = Proc::spawn("plugin", &mut command, &fleet.home("plugin.log"))?;
        let runtime = tokio::runtime::Runtime::new()?;
        let endpoint = Endpoint::from_shared(format!("unix://{}", fleet.home("csi.sock").display()))?;
        let channel = wait_for("the socket", COMMAND_LIMIT, || Ok(runtime.block_on(endpoint.connect())?))?;
        Ok(Self { channel, runtime, plugin })
    }

    fn once<A: Body>(&self, method: &str, request: &impl Body) -> Result<tonic::Result<A>> {
        let path =
            format!("/csi.v1.{}/{method}", if method.starts_with("Node") { "Node" } else { "Controller" })
                .parse()?;
        let mut client = tonic::client::Grpc::new(self.channel.clone());
        self.runtime.block_on(client.ready())?;
        let call =
            client.unary(tonic::Request::new(request.clone()), path, tonic_prost::ProstCodec::default());
        Ok(self.runtime.block_on(call).map(tonic::Response::into_inner))
    }

    /// Calls from three threads, each of which repeats what is aborted. All must get the same answer.
    fn call<A: Body>(&self, method: &str, request: &impl Body) -> Result<A> {
        let insist = || {
            wait_for(method, COMMAND_LIMIT, || match self.once::<A>(method, request)? {
                Err(why) if why.code() == Aborted => Err(why.into()),
                answer => Ok(answer),
            })
        };
        let answers = std::thread::scope(|scope| {
            [(); 3].map(|()| scope.spawn(insist)).map(|it| it.join().expect("no panic"))
        });
        let answers =
            answers.into_iter().map(|it| it?.context(method.to_owned())).collect::<Result<Vec<A>>>()?;
        ensure!(answers.iter().all(|it| *it == answers[0]), "{method}: {answers:?}");
        Ok(answers[0].clone())
    }

    fn change(&self, method: &str, request: &impl Body) -> Result<()> {
        self.call(method, request).map(|Empty {}| ())
    }

    fn fails(&self, code: Code, method: &str, request: &impl Body) -> Result<()> {
        let answer = self.once::<Empty>(method, request)?;
        ensure!(
            answer.as_ref().is_err_and(|why| why.code() == code),
            "{method} {request:?}: {answer:?}, not {code:?}"
        );
        Ok(())
    }

    fn create(&self, request: &CreateVolumeRequest) -> Result<String> {
        Ok(self.call::<VolumeEntry>("CreateVolume", request)?.volume.context("no volume")?.volume_id)
    }

    fn snapshots(&self, request: &ListRequest) -> Result<usize> {
        Ok(self.call::<ListSnapshotsResponse>("ListSnapshots", request)?.entries.len())
    }
}

/// `raw` is a block volume.
fn capability(fs_type: &str, value: i64) -> VolumeCapability {
    let mount = (fs_type != "raw").then(|| MountVolume { fs_type: fs_type.into(), mount_flags: Vec::new() });
    VolumeCapability {
        block: mount.is_none().then_some(Empty {}),
        mount,
        access_mode: Some(Number { value }),
    }
}

fn range(required_bytes: i64, limit_bytes: i64) -> Option<CapacityRange> {
    Some(CapacityRange { required_bytes, limit_bytes })
}

fn new(name: &str, capability: VolumeCapability) -> CreateVolumeRequest {
    let capacity_range = range(16 * MIB, 0);
    CreateVolumeRequest {
        name: name.into(),
        capacity_range,
        volume_capabilities: vec![capability],
        ..Default::default()
    }
}

fn grant(id: &str, host: &str, capability: VolumeCapability) -> PublishRequest {
    PublishRequest { volume_id: id.into(), node_id: host.into(), volume_capability: Some(capability) }
}

fn at(id: &str, place: &str) -> VolumeAt {
    VolumeAt { volume_id: id.into(), place: place.into() }
}

#[test]
fn the_controller_service_follows_the_specification() {
    with_plugin("csi_controller", &[], |fleet, _| {
        let csi = Csi::start(fleet)?;
        let ext4 = || capability("", 1);
        let methods = "CreateVolume DeleteVolume ControllerPublishVolume ControllerUnpublishVolume ControllerGetVolume \
            ValidateVolumeCapabilities ControllerExpandVolume CreateSnapshot DeleteSnapshot NodeStageVolume \
            NodeUnstageVolume NodePublishVolume NodeUnpublishVolume NodeExpandVolume NodeGetVolumeStats";
        methods.split(' ').try_for_each(|method| csi.fails(InvalidArgument, method, &Empty {}))?;
        csi.fails(Code::Unimplemented, "ControllerModifyVolume", &Empty {})?;

        let first = new(&"\u{e4} /".repeat(32), ext4());
        let text = |id: &str| Text { id: id.into() };
        let id = csi.create(&first)?;
        let other = || new("other", ext4());
        let from = |id: &str| Some(VolumeContentSource { snapshot: Some(text(id)), volume: None });
        for (code, request) in [
            (AlreadyExists, CreateVolumeRequest { capacity_range: range(32 * MIB, 0), ..first.clone() }),
            (
                AlreadyExists,
                CreateVolumeRequest { parameters: [("copies".into(), "3".into())].into(), ..first.clone() },
            ),
            (InvalidArgument, new("other", capability("ext4", 5))),
            (InvalidArgument, new("other", capability("ntfs", 1))),
            (OutOfRange, CreateVolumeRequest { capacity_range: range(MIB, MIB), ..other() }),
            (OutOfRange, CreateVolumeRequest { capacity_range: range(MIB << 30, 0), ..other() }),
            (NotFound, CreateVolumeRequest { volume_content_source: from("none"), ..other() }),
        ] {
            csi.fails(code, "CreateVolume", &request)?;
        }
        for (mode, fits) in [(1, true), (5, false)] {
            let request = ValidateRequest {
                volume_id: id.clone(),
                volume_capabilities: vec![capability("raw", mode)],
                ..Default::default()
            };
            ensure!(
                csi.call::<ValidateResponse>("ValidateVolumeCapabilities", &request)?.confirmed.is_some()
                    == fits
            );
        }
        ensure!(csi.once::<GetCapacityResponse>("GetCapacity", &Empty {})??.available_capacity > MIB);
        for (least, fits) in [("8", false), ("1", true)] {
            let parameters =
                BTreeMap::from([("copies".into(), "8".into()), ("minCopies".into(), least.into())]);
            let request = GetCapacityRequest { parameters: parameters.clone(), ..Default::default() };
            let room = csi.once::<GetCapacityResponse>("GetCapacity", &request)??.available_capacity;
            let request = CreateVolumeRequest { parameters, ..other() };
            let made = csi.once::<VolumeEntry>("CreateVolume", &request)?;
            ensure!([room > 0, made.is_ok()] == [fits; 2], "{room}, {made:?}");
            if let Some(volume) = made.ok().and_then(|made| made.volume) {
                csi.change("DeleteVolume", &text(&volume.volume_id))?;
            }
        }

        let publish = "ControllerPublishVolume";
        csi.change(publish, &grant(&id, "a", ext4()))?;
        csi.fails(FailedPrecondition, publish, &grant(&id, "b", ext4()))?;
        csi.fails(AlreadyExists, publish, &grant(&id, "a", capability("", 3)))?;
        csi.fails(NotFound, publish, &grant(&id, "none", ext4()))?;
        csi.fails(NotFound, publish, &grant("none", "a", ext4()))?;
        csi.fails(FailedPrecondition, "DeleteVolume", &text(&id))?;
        let pair = csi.create(&new("pair", capability("raw", 5)))?;
        ["a", "b", "a"]
            .iter()
            .try_for_each(|host| csi.change(publish, &grant(&pair, host, capability("raw", 5))))?;
        let status =
            csi.once::<VolumeEntry>("ControllerGetVolume", &text(&pair))??.status.context("no status")?;
        ensure!(status.published_node_ids == ["a", "b"]);

        let page = |starting_token| ListRequest { max_entries: 1, starting_token, ..Default::default() };
        let one = csi.once::<ListVolumesResponse>("ListVolumes", &page(String::new()))??;
        let two = csi.once::<ListVolumesResponse>("ListVolumes", &page(one.next_token))??;
        ensure!(two.next_token.is_empty() && one.entries[0].volume != two.entries[0].volume);
        csi.fails(Aborted, "ListVolumes", &page("7".into()))?;

        let cut = |id: &str| CreateSnapshotRequest {
            source_volume_id: id.into(),
            name: "s".into(),
            ..Default::default()
        };
        let snapshot = csi
            .call::<SnapshotEntry>("CreateSnapshot", &cut(&id))?
            .snapshot
            .context("no snapshot")?
            .snapshot_id;
        csi.fails(AlreadyExists, "CreateSnapshot", &cut(&pair))?;
        for volume in [&id, &pair] {
            csi.change("ControllerUnpublishVolume", &at(volume, ""))
                .and_then(|()| csi.change("DeleteVolume", &text(volume)))?;
        }
        // The name passes to another volume, which a late request for the old one must not hit.
        let again = csi.create(&CreateVolumeRequest { volume_content_source: from(&snapshot), ..first })?;
        csi.change("DeleteVolume", &text(&id))?;
        ensure!(csi.snapshots(&ListRequest { source_volume_id: id, ..Default::default() })? == 1);
        csi.change("DeleteSnapshot", &text(&snapshot))?;
        ensure!(csi.snapshots(&ListRequest::default())? == 0 && fleet.status("n1")?.volumes.len() == 1);

        // Without a quorum, "not found" would be a guess.
        fleet.destroy("n2").and_then(|()| fleet.destroy("n3"))?;
        csi.fails(Code::Unavailable, "DeleteVolume", &text(&again))
    });
}

#[test]
fn the_node_service_follows_the_specification_and_formats_only_by_the_record() {
    with_plugin("csi_node", &["mkfs.xfs"], |fleet, devices| {
        let csi = Csi::start(fleet)?;
        let seen = |path: &str| format!("/proc/{}/root{path}", csi.plugin.pid());
        let stage = |id: &str, kind| NodeStageVolumeRequest {
            volume_id: id.into(),
            staging_target_path: "/run/stage".into(),
            volume_capability: Some(capability(kind, 1)),
            ..Default::default()
        };
        for (kind, file) in [("xfs", "/run/a b/file"), ("raw", "/run/a b")] {
            let id = csi.create(&new(kind, capability(kind, 1)))?;
            csi.fails(NotFound, "NodeStageVolume", &stage(&id, kind))?;
            csi.change("ControllerPublishVolume", &grant(&id, "a", capability(kind, 1)))?;
            csi.change("NodeStageVolume", &stage(&id, kind))?;
            csi.fails(AlreadyExists, "NodeStageVolume", &stage(&id, "ext4"))?;
            let NodeStageVolumeRequest { volume_id, staging_target_path, volume_capability, .. } =
                stage(&id, kind);
            let target_path = "/run/a b".into();
            let publish = NodePublishVolumeRequest {
                volume_id,
                staging_target_path,
                volume_capability,
                target_path,
                ..Default::default()
            };
            csi.change("NodePublishVolume", &publish)?;
            csi.fails(
                AlreadyExists,
                "NodePublishVolume",
                &NodePublishVolumeRequest { readonly: true, ..publish.clone() },
            )?;
            fs::write(seen(file), "kept")?;

            let capacity_range = range(600 * MIB, 0);
            let grow = NodeExpandVolumeRequest {
                volume_id: id.clone(),
                volume_path: "/run/a b".into(),
                capacity_range,
            };
            csi.fails(OutOfRange, "NodeExpandVolume", &grow)?;
            let slip = ExpandRequest { volume_id: id.clone(), capacity_range: range(MIB << 30, 0) };
            csi.fails(OutOfRange, "ControllerExpandVolume", &slip)?;
            csi.change(
                "ControllerExpandVolume",
                &ExpandRequest { volume_id: id.clone(), capacity_range: range(600 * MIB, 0) },
            )?;
            csi.change("NodeExpandVolume", &grow)?;
            let statistics =
                || csi.once::<NodeGetVolumeStatsResponse>("NodeGetVolumeStats", &at(&id, "/run/a b"));
            ensure!(
                statistics()??.usage[0].total > 500 * MIB
                    && statistics()??.volume_condition.is_some_and(|it| !it.abnormal)
            );
            csi.fails(NotFound, "NodeGetVolumeStats", &at(&id, "/run/none"))?;
            if kind == "xfs" {
                csi.change("ControllerUnpublishVolume", &at(&id, "a"))?;
                wait_for("the end of the device", COMMAND_LIMIT, || {
                    statistics()??
                        .volume_condition
                        .filter(|it| it.abnormal && it.message.contains("lost"))
                        .context("not yet")
                })?;
            }
            csi.change("NodeUnpublishVolume", &at(&id, "/run/a b"))?;
            csi.change("NodeUnstageVolume", &at(&id, "/run/stage"))?;
            ensure!(!Path::new(&seen("/run/a b")).exists() && devices.mapped().is_empty());
            if kind == "raw" {
                // Any probe would take this volume for blank.
                csi.fails(Internal, "NodeStageVolume", &stage(&id, "ext4"))?;
                ensure!(devices.mapped().is_empty(), "a failed call has left its device");
                csi.change("NodeStageVolume", &stage(&id, kind))
                    .and_then(|()| csi.change("NodePublishVolume", &publish))?;
                ensure!(
                    std::io::read_to_string(std::io::Read::take(fs::File::open(seen(file))?, 4))? == "kept"
                );
            }
        }
        Ok(())
    });
}
