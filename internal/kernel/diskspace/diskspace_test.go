package diskspace

import (
	"errors"
	"math"
	"path/filepath"
	"syscall"
	"testing"
)

func TestLimits(t *testing.T) {
	const MiB, GiB = 1 << 20, 1 << 30
	for _, c := range []struct {
		name      string
		usage     Usage
		size      int64
		fits, low bool
	}{
		{"down to the floor", Usage{64 * MiB, 40 * MiB}, 32 * MiB, true, false},
		{"into the floor", Usage{64 * MiB, 40 * MiB}, 32*MiB + 1, false, false},
		{"warning before refusal", Usage{64 * MiB, 15 * MiB}, MiB, true, true},
		{"large disk", Usage{1000 * GiB, 3 * GiB}, 2 * GiB, true, false},
		{"large disk, low", Usage{1000 * GiB, GiB}, 768 * MiB, true, true},
		{"below the floor", Usage{1000 * GiB, 255 * MiB}, 0, false, true},
		{"huge size", Usage{GiB, GiB}, math.MaxInt64, false, false},
		{"size not reported", Usage{}, GiB, true, false},
	} {
		err := c.usage.Admit(c.size)
		if errors.Is(err, syscall.ENOSPC) == c.fits || c.usage.Low() != c.low {
			t.Errorf("%s: Admit = %v, Low = %t", c.name, err, c.usage.Low())
		}
	}
}

func TestOfMissingDirectory(t *testing.T) {
	if u, err := Of(filepath.Join(t.TempDir(), "not", "yet")); err != nil || u.Total == 0 {
		t.Errorf("Of = %+v, %v", u, err)
	}
}
