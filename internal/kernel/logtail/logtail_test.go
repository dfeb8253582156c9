package logtail

import (
	"encoding/json"
	"log/slog"
	"strings"
	"testing"
)

func TestFloodKeepsProblemsAndOrder(t *testing.T) {
	tail := New("v1.2.3")
	logger := slog.New(slog.NewJSONHandler(tail, nil))
	logger.Info("forgotten")
	logger.Error("the cause")
	padding := strings.Repeat("x", 1000)
	for range 1000 {
		logger.Info("request", "level", "ERROR", "path", padding)
	}
	logger.Warn("the effect")
	logger.Info("the end")

	lines := tail.Read().Lines
	for i, want := range map[int]string{0: "the cause", 1: "request", len(lines) - 2: "the effect", len(lines) - 1: "the end"} {
		if !strings.Contains(lines[i], want) {
			t.Errorf("line %d is %.100s, want %q", i, lines[i], want)
		}
	}
	if size := len(strings.Join(lines, "")); size < queueBytes/2 || size > queueBytes+1000 {
		t.Errorf("%d bytes are kept, want about %d", size, queueBytes)
	}
}

func TestLongLineStaysValid(t *testing.T) {
	tail := New("")
	slog.New(slog.NewJSONHandler(tail, nil)).Error("failed", "error", strings.Repeat("é", 1<<18), "vm", "web")
	var record struct{ Msg, Error, VM string }
	line := tail.Read().Lines[0]
	if err := json.Unmarshal([]byte(line), &record); err != nil || record.Msg != "failed" || record.VM != "web" || record.Error == "" {
		t.Errorf("%.200s: %v", line, err)
	}
}
