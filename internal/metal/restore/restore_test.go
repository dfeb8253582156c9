package restore

import (
	"errors"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/kernel/extent"
)

func TestTruncatedUploadIsTheSendersFault(t *testing.T) {
	var got error
	for _, err := range decodeUpload(strings.NewReader("D"), 1<<20) {
		got = err
	}
	if !errors.Is(got, extent.ErrMalformed) {
		t.Errorf("error = %v, want %v", got, extent.ErrMalformed)
	}
}
