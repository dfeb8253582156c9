package tofu

import (
	"encoding/json"
	"strings"
	"time"
)

// LogText formats a JSON log line for display. It returns "" for lines that should be omitted.
func LogText(raw []byte) string {
	var l struct {
		Type       string      `json:"type"`
		Message    string      `json:"@message"`
		Time       time.Time   `json:"@timestamp"`
		Diagnostic *diagnostic `json:"diagnostic"`
	}
	if json.Unmarshal(raw, &l) != nil || l.Message == "" {
		return strings.TrimSpace(string(raw))
	}
	if l.Type == "outputs" {
		return "" // Output values are removed from the log.
	}
	text := l.Message
	if d := l.Diagnostic; d != nil && d.Detail != "" {
		if d.Address != "" {
			text += " (" + d.Address + ")"
		}
		text += "\n    " + strings.ReplaceAll(strings.TrimSpace(d.Detail), "\n", "\n    ")
	}
	return l.Time.UTC().Format("2006-01-02T15:04:05.000Z") + " " + text
}
