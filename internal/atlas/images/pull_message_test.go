package images

import (
	"strings"
	"testing"

	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/diskspace"
)

func TestFullDiskIsNotBlamedOnTheMirror(t *testing.T) {
	message := explainPull(&atlas.Image{}, "", &diskspace.FullError{})
	if strings.Contains(message, "mirror") || !strings.Contains(message, "freehold retry image") {
		t.Error(message)
	}
}
