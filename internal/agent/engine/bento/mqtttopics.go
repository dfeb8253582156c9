package bento

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"

	"freehold.dev/freehold/internal/kernel/atomicfile"
)

// topicHistory remembers the subscriptions of a persistent MQTT session, which the broker keeps across
// versions and cannot list. A topic that a version has replaced stays subscribed until a new one has had
// a message, so that a misspelled topic loses nothing.
type topicHistory struct {
	// Subscribed holds every topic that any version has had.
	Subscribed []string `json:"subscribed"`
	// Confirmed holds the topics of the latest version that had no unconfirmed ones.
	Confirmed []string `json:"confirmed"`

	path    string
	current []string
	// former are the topics that only earlier versions had. unconfirmed are the new ones that replace them.
	former, unconfirmed []string
}

// load reads the history from path, and adds the topics of this version to it.
func (h *topicHistory) load(path string, current []string) error {
	h.path, h.current = path, current
	data, err := os.ReadFile(path)
	if err == nil {
		err = json.Unmarshal(data, h)
	}
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return fmt.Errorf("read %s: %w", path, err)
	}
	h.former = without(h.Subscribed, current)
	h.Subscribed = slices.Concat(h.former, current)
	if len(without(h.Confirmed, current)) > 0 {
		h.unconfirmed = without(current, h.Confirmed)
	}
	return h.save()
}

// confirm records a message on topic, and reports whether that has confirmed the last new topic.
func (h *topicHistory) confirm(topic string) bool {
	before := len(h.unconfirmed)
	h.unconfirmed = slices.DeleteFunc(h.unconfirmed, func(filter string) bool { return topicMatches(filter, topic) })
	return before > 0 && len(h.unconfirmed) == 0
}

// isFormer reports whether a message on topic has arrived only because a former topic is still subscribed.
func (h *topicHistory) isFormer(topic string) bool {
	return len(h.unconfirmed) > 0 && !slices.ContainsFunc(h.current, func(filter string) bool { return topicMatches(filter, topic) })
}

// obsolete returns the topics to unsubscribe from.
func (h *topicHistory) obsolete() []string {
	if len(h.unconfirmed) > 0 {
		return nil
	}
	return h.former
}

func (h *topicHistory) save() error {
	if len(h.unconfirmed) == 0 {
		h.Confirmed = h.current
	}
	data, _ := json.Marshal(h) // cannot fail
	return atomicfile.Write(h.path, data, 0o600)
}

func without(list, excluded []string) []string {
	return slices.DeleteFunc(slices.Clone(list), func(s string) bool { return slices.Contains(excluded, s) })
}

// topicMatches reports whether a subscription to filter covers topic. The client does not export this.
func topicMatches(filter, topic string) bool {
	want, got := strings.Split(filter, "/"), strings.Split(topic, "/")
	if len(want) > 2 && want[0] == "$share" {
		want = want[2:]
	}
	for i, level := range want {
		if level == "#" {
			return true
		}
		if i == len(got) || (level != "+" && level != got[i]) {
			return false
		}
	}
	return len(want) == len(got)
}
