package bento

import (
	"strings"
	"testing"
)

func TestMongoTarget(t *testing.T) {
	for url, want := range map[string]string{
		"mongodb://db": "db:27017",
		"mongodb://u:p,q@a:1,b,[::1]:2/x?replicaSet=r&compressors=zlib,zstd": "a:1 b:27017 [::1]:2",
		"mongodb://a/?replicaSet=r":     "",
		"mongodb+srv://cluster.example": "",
		"mongodb://%2Ftmp%2Fm.sock":     "",
	} {
		if got := strings.Join(mongoTarget(url).addresses, " "); got != want {
			t.Errorf("%s: addresses = %q, want %q", url, got, want)
		}
	}
}
