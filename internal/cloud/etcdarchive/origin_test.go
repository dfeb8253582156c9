package etcdarchive

import (
	"errors"
	"io"
	"strings"
	"testing"
	"testing/iotest"
)

func TestCheckOrigin(t *testing.T) {
	const own = "\x00/registry/secrets/kube-system/bootstrap-token-abcdef\x10k8s:enc:secretbox:v1:key2:"
	for name, c := range map[string]struct {
		snapshot io.Reader
		want     error
	}{
		"own":                   {strings.NewReader(own), nil},
		"split across reads":    {iotest.OneByteReader(strings.NewReader(own)), nil},
		"another cluster":       {strings.NewReader(strings.Replace(own, "abcdef", "abcdeg", 1)), ErrForeign},
		"empty":                 {strings.NewReader(""), ErrForeign},
		"damaged after a match": {io.MultiReader(strings.NewReader(own), iotest.ErrReader(ErrCorrupt)), ErrCorrupt},
	} {
		if err := CheckOrigin(c.snapshot, "abcdef.0123456789abcdef"); !errors.Is(err, c.want) {
			t.Errorf("%s: got %v, want %v", name, err, c.want)
		}
	}
}
