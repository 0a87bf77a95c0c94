# Runs in the directory of a fleet. Nomad gets no cgroups of this machine, and asks no cloud and no update server.
set -x
umount --lazy /sys/fs/cgroup
cat >agent.hcl <<END
data_dir = "$PWD/nomad"
disable_update_check = true
client {
  cpu_total_compute = 2000
  options = {
    "fingerprint.denylist" = "env_aws,env_gce,env_azure,env_digitalocean,consul,vault"
    "driver.allowlist" = "raw_exec"
  }
}
consul {
  auto_advertise = false
  server_auto_join = false
  client_auto_join = false
}
END
cat >plugin.hcl <<END
job "blkrepl" {
  type = "system"
  task "plugin" {
    driver = "raw_exec"
    config {
      command = "/bin/sh"
      args = ["-c", "exec $DRIVER plugin --endpoint \$CSI_ENDPOINT --admin $PWD/driver --host a --host-dir $PWD/a"]
    }
    csi_plugin {
      id = "blkrepl"
      type = "monolith"
    }
  }
}
END
# volume NAME SIZE [LINE]
volume() {
    nomad volume create - <<END
id = "$1"
name = "$1"
type = "csi"
plugin_id = "blkrepl"
capacity_min = "$2"
${3-}
capability {
  access_mode = "single-node-writer"
  attachment_mode = "file-system"
}
parameters { copies = "3" }
END
}
eventually() { for _ in {1..60}; do "$@" && return || sleep 1; done; false; }
is_healthy() { nomad plugin status -json blkrepl | jq -e '.ControllersHealthy == 1 and .NodesHealthy == 1'; }
has() { $BLKREPL --admin driver status --json | jq -e "[.volumes[] | [.name, .size / 1048576]] == $1"; }

nomad agent -dev -log-level info -config agent.hcl &>nomad.log &
eventually nomad job run -detach plugin.hcl
eventually is_healthy
volume db 32MiB
volume db 64MiB
has '[["db", 64]]'
nomad volume snapshot create db monday
snapshot=$(nomad operator api -X GET '/v1/volumes/snapshot?plugin_id=blkrepl' | jq -er '.Snapshots[0].ID')
nomad volume delete db
volume copy 128MiB "snapshot_id = \"$snapshot\""
nomad volume snapshot delete blkrepl "$snapshot"
has '[["copy", 128]]'
nomad volume delete copy
has '[]'
