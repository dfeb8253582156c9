package restore

import (
	"reflect"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

func TestUnaccepted(t *testing.T) {
	type volumes = []cloudv1.MachineVolumes
	on := func(machine string, paths ...string) volumes { return volumes{{Machine: machine, Paths: paths}} }
	unlisted := volumes{{Machine: "a", Error: "input/output error"}}
	for name, c := range map[string]struct {
		atRisk, accepted, want volumes
		wantErr                bool
	}{
		"nothing accepted": {atRisk: on("a", "/var/db"), want: on("a", "/var/db")},
		"accepted":         {atRisk: on("a", "/var/db"), accepted: on("a", "/var/db", "/var/gone")},
		"a later volume":   {atRisk: on("a", "/var/db", "/var/new"), accepted: on("a", "/var/db"), want: on("a", "/var/new")},
		"another machine":  {atRisk: on("b", "/var/db"), accepted: on("a", "/var/db"), want: on("b", "/var/db")},
		"no longer listed": {atRisk: unlisted, accepted: on("a", "/var/db"), wantErr: true},
		"listed after all": {atRisk: on("a", "/var/db"), accepted: unlisted, want: on("a", "/var/db")},
		"never listed":     {atRisk: unlisted, accepted: unlisted},
	} {
		got, err := unaccepted(c.atRisk, c.accepted)
		if !reflect.DeepEqual(got, c.want) || (err != nil) != c.wantErr {
			t.Errorf("%s: got %v, %v; want %v and an error: %t", name, got, err, c.want, c.wantErr)
		}
	}
}
