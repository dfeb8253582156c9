package qemu

import (
	"errors"
	"testing"
)

func TestDetectWithoutQEMU(t *testing.T) {
	for _, binary := range []string{"/nowhere/qemu", "true"} {
		if _, err := Detect(t.Context(), DetectConfig{Binary: binary}); !errors.Is(err, ErrNoQEMU) {
			t.Errorf("%s: %v", binary, err)
		}
	}
}
