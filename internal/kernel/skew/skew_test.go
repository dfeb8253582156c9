package skew

import (
	"strings"
	"testing"
)

func TestCheck(t *testing.T) {
	for _, c := range []struct {
		policy          Policy
		server, version string
		remedy          string
	}{
		{Node, "v0.3.1", "v0.3.9", ""},
		{Node, "v0.3.1", "0.2.0", ""},
		{Node, "v0.10.0", "v0.9.0", ""},
		{Node, "v0.3.1", "v0.1.7", "upgrade it to v0.3"},
		{Node, "v0.3.1", "v0.4.0-rc.1", "upgrade the server to v0.4"},
		{Host, "v0.3.1", "v0.4.0", ""},
		{Host, "v0.3.1", "v0.5.0", "upgrade the server to v0.5"},
		{Host, "v0.3.1-4-g48f228a5", "v0.1.0-12-g1852a367-dirty", "upgrade it to v0.3"},
		{Host, "v2.1.0", "v1.1.0", "upgrade it to v2.1"},
		{Replica, "v1.1.0", "v2.1.0", "upgrade the server to v2.1"},
		{Replica, "v1.1.0", "v1.2.0", ""},
		{Host, "v0.9.0", "48f228a5", ""},
		{Host, "v0.9.0", "1234567", ""},
		{Host, "v0.9.0", "v0.0.0-20270101000000-48f228a5", ""},
		{Host, "v0.9.0", "", ""},
		{Host, "v0.9.0", "v99999999999999999999.1.0", ""},
		{Node, "unknown", "v0.1.0", ""},
	} {
		err := c.policy.Check(c.server, c.version)
		if (err == nil) != (c.remedy == "") || (err != nil && !strings.HasSuffix(err.Error(), c.remedy)) {
			t.Errorf("%s %q with the server %q: got %v, want the remedy %q", c.policy.program, c.version, c.server, err, c.remedy)
		}
	}
}
