package resource

import (
	"fmt"
	"strings"
)

// notices groups objects by the message that concerns them. The zero value is empty.
type notices struct {
	// limit, if not zero, is the most objects that a line names.
	limit    int
	messages []string
	subjects map[string][]string
}

func (n *notices) add(t Target, message string) {
	t.qualified = true
	subject := t.String()
	if t.Name == "" {
		subject = t.Kind.Plural
	}
	if n.subjects == nil {
		n.subjects = map[string][]string{}
	}
	if n.subjects[message] == nil {
		n.messages = append(n.messages, message)
	}
	n.subjects[message] = append(n.subjects[message], subject)
}

// format returns a line for each distinct message.
func (n *notices) format(prefix string) string {
	var b strings.Builder
	for _, message := range n.messages {
		subjects, more := n.subjects[message], ""
		if n.limit > 0 && len(subjects) > n.limit {
			more = fmt.Sprintf(" and %d more", len(subjects)-n.limit)
			subjects = subjects[:n.limit]
		}
		fmt.Fprintf(&b, "%s%s%s: %s\n", prefix, strings.Join(subjects, ", "), more, message)
	}
	return b.String()
}
