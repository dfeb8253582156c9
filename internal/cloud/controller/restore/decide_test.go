package restore

import (
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
)

func TestDecide(t *testing.T) {
	type files = machineapi.EtcdFiles
	now := time.Now()
	none := cloudv1.EtcdRecovery{}
	uploaded := cloudv1.EtcdRecovery{Machine: "b", BootID: "1", UploadedAt: now}
	accepted, stale := uploaded, uploaded
	accepted.Accepted, stale.Accepted, stale.UploadedAt = true, true, now.Add(-time.Hour)
	data, upload, both := files{Data: true}, files{Upload: true}, files{Data: true, Upload: true}
	for name, c := range map[string]struct {
		a, b member
		last cloudv1.EtcdRecovery
		want string
	}{
		"empty":                      {member{}, member{}, none, "recover a"},
		"endpoint":                   {member{}, member{atEndpoint: true}, none, "recover b"},
		"survivor":                   {member{}, member{EtcdFiles: data}, none, "wipe b"},
		"healthy but not restored":   {member{}, member{EtcdFiles: data, healthy: true}, none, "wipe b"},
		"unobserved peer":            {member{problem: "down"}, member{EtcdFiles: data}, none, "wait"},
		"request not sent":           {member{}, member{EtcdFiles: upload, bootID: "1"}, uploaded, "recover b"},
		"request accepted":           {member{}, member{EtcdFiles: upload, bootID: "1"}, accepted, "wait"},
		"request timed out":          {member{}, member{EtcdFiles: upload, bootID: "1"}, stale, "recover b"},
		"request lost in a reboot":   {member{}, member{EtcdFiles: upload, bootID: "2"}, accepted, "recover b"},
		"loading":                    {member{}, member{EtcdFiles: both, bootID: "1"}, uploaded, "wait"},
		"power loss while loading":   {member{}, member{EtcdFiles: both, bootID: "2", healthy: true}, accepted, "wipe b"},
		"restored long ago, down":    {member{EtcdFiles: data}, member{EtcdFiles: data, bootID: "2"}, stale, "wait"},
		"restored long ago, healthy": {member{problem: "down"}, member{EtcdFiles: data, bootID: "2", healthy: true}, stale, "done"},
	} {
		c.a.machine, c.b.machine = &cloud.Machine{}, &cloud.Machine{}
		c.a.machine.Name, c.b.machine.Name = "a", "b"
		got := "wait"
		switch d := decide([]*member{&c.a, &c.b}, c.last, now, time.Minute); {
		case d.done:
			got = "done"
		case d.recover != nil:
			got = "recover " + d.recover.machine.Name
		case len(d.wipe) > 0:
			got = "wipe " + d.wipe[0].Name
		}
		if got != c.want {
			t.Errorf("%s: got %q, want %q", name, got, c.want)
		}
	}
}
