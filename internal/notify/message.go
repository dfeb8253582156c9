package notify

import (
	"cmp"
	"fmt"
	"strings"
	"time"
	"unicode"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/notify/delivery"
)

const (
	// maxBody leaves room for a title and a footer in the 4096 bytes that ntfy and Telegram accept.
	maxBody = 3200
	// maxLine, in bytes, is below the limit of SMTP.
	maxLine = 600
	maxName = 120
	// maxOtherCauses and maxOtherCause, in bytes, keep the description of one problem below maxBody.
	maxOtherCauses = 4
	maxOtherCause  = 250
	timeLayout     = "2006-01-02 15:04:05 UTC"
)

// message is a notification that waits for its delivery.
type message struct {
	delivery.Message
	CreatedAt time.Time `json:"createdAt"`
	// Replaces is the number of dropped messages that this one stands for.
	Replaces int `json:"replaces,omitempty"`
	// subject is the name of the only problem that the message is about, or empty.
	subject string
}

func attentionMessage(incidents []incident, now time.Time) *message {
	state := "needs attention"
	if len(incidents) > 1 {
		state = "need attention"
	} else if incidents[0].last.Health == meta.HealthFailing {
		state = "is failing"
	}
	return newMessage(incidents, state, describeProblem, now)
}

func reminderMessage(incidents []incident, now time.Time) *message {
	state := "still needs attention"
	if len(incidents) > 1 {
		state = "still need attention"
	}
	return newMessage(incidents, state, describeProblem, now)
}

func recoveryMessage(incidents []incident, now time.Time) *message {
	state := "no longer needs attention"
	if len(incidents) > 1 {
		state = "no longer need attention"
	}
	return newMessage(incidents, state, describeRecovery, now)
}

// catchUpMessage stands for the given number of dropped messages. It lists the incidents that are still open.
func catchUpMessage(dropped int, open []incident, now time.Time) *message {
	body := fmt.Sprintf("This channel missed %d of its messages because it was not working. ", dropped)
	if len(open) == 0 {
		body += "No reported problem remains."
	} else {
		body += "These problems remain:\n\n" + describeAll(open, describeProblem)
	}
	return &message{Title: "Freehold: messages were dropped", Body: body, CreatedAt: now, Replaces: dropped}
}

func newMessage(incidents []incident, state string, describe func(incident) string, now time.Time) *message {
	m := &message{CreatedAt: now}
	// A title becomes a header of an email or a request, so it must be printable ASCII.
	subject := strings.Map(func(r rune) rune {
		if r > unicode.MaxASCII {
			return '?'
		}
		return r
	}, clip(incidents[0].Name, maxName))
	if len(incidents) > 1 {
		subject += fmt.Sprintf(" and %d more", len(incidents)-1)
	} else {
		m.subject = incidents[0].Name
	}
	m.Title = "Freehold: " + subject + " " + state
	m.Body = describeAll(incidents, describe)
	return m
}

func describeAll(incidents []incident, describe func(incident) string) string {
	var sections []string
	size := 0
	for n, i := range incidents {
		section := describe(i)
		size += len(section) + len("\n\n")
		if size > maxBody {
			sections = append(sections, fmt.Sprintf("And %d more. See 'freehold status' for what needs attention.", len(incidents)-n))
			break
		}
		sections = append(sections, section)
	}
	return strings.Join(sections, "\n\n")
}

func describeProblem(i incident) string {
	text := fmt.Sprintf("%s: %s since %s\nCause: %s", clip(i.Name, maxName), i.last.Health, i.began().UTC().Format(timeLayout),
		clip(cmp.Or(i.last.Message, i.last.Reason), maxLine))
	for _, cause := range i.last.OtherCauses[:min(len(i.last.OtherCauses), maxOtherCauses)] {
		text += "\nCause: " + clip(cause, maxOtherCause)
	}
	if i.last.Advice != "" {
		text += "\nNext: " + clip(i.last.Advice, maxLine)
	}
	return text + listEffects("Also affected", i.effects)
}

func describeRecovery(i incident) string {
	outcome := "no longer exists"
	switch i.health {
	case meta.HealthHealthy:
		outcome = "is healthy again"
	case meta.HealthIdle:
		outcome = "is now idle"
	}
	text := fmt.Sprintf("%s %s.\nThe problem lasted from %s to %s.", clip(i.Name, maxName), outcome,
		i.Since.UTC().Format(timeLayout), i.goneAt.UTC().Format(timeLayout))
	return text + listEffects("It had affected", i.effects)
}

// listEffects returns a line, preceded by a line break, with as many names as fit. It returns "" for none.
func listEffects(label string, effects []*problem) string {
	if len(effects) == 0 {
		return ""
	}
	var names []string
	size := 0
	for n, p := range effects {
		name := clip(p.Name, maxName)
		size += len(name) + len(", ")
		if size > maxLine {
			names = append(names, fmt.Sprintf("and %d more", len(effects)-n))
			break
		}
		names = append(names, name)
	}
	return "\n" + label + ": " + strings.Join(names, ", ")
}

// clip returns text, which may come from a guest or a stream, as one line of about limit bytes at most.
func clip(text string, limit int) string {
	words := strings.FieldsFunc(text, func(r rune) bool { return unicode.IsSpace(r) || !unicode.IsPrint(r) })
	text = strings.Join(words, " ")
	if len(text) > limit {
		return strings.ToValidUTF8(text[:limit], "") + "..."
	}
	return text
}
