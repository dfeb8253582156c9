package discovery

import (
	"strings"
	"testing"
)

func TestParseNetwork(t *testing.T) {
	for text, want := range map[string]int{
		"10.0.0.0/24": 254, "10.0.0.0/20": 4094, "10.0.0.8/31": 2, "10.0.0.9/32": 1, "fd00::/116": 4096,
	} {
		p, err := ParseNetwork(text)
		if err != nil {
			t.Errorf("%s: %v", text, err)
			continue
		}
		if n := len(addresses(p)); n != want {
			t.Errorf("%s has %d host addresses, want %d", text, n, want)
		}
	}
	for text, why := range map[string]string{
		"": "such as", "10.0.0.1": "such as", "10.0.0.1/24": "write 10.0.0.0/24", "10.0.0.0/19": "at most a /20", "0.0.0.0/24": "unicast",
		"224.0.0.0/24": "unicast", "fd00::/64": "at most a /116", "::ffff:10.0.0.0/120": "written as IPv6",
	} {
		if _, err := ParseNetwork(text); err == nil || !strings.Contains(err.Error(), why) {
			t.Errorf("%q: %v, want %q", text, err, why)
		}
	}
}
