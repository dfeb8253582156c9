package hub

import (
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"
)

// Values of [StreamCondition.Type] that concern the messages on a node's disk.
const (
	// ConditionBufferStranded means that messages are buffered, and no pipeline runs to deliver them.
	ConditionBufferStranded = "BufferStranded"
	// ConditionDeadLetters means that the stream has dead letters.
	ConditionDeadLetters = "DeadLetters"
	// ConditionBacklogUnreadable means that the node cannot tell which messages it stores.
	ConditionBacklogUnreadable = "BacklogUnreadable"
)

// HoldsMessages reports whether c means that the node stores messages that need an operator.
func (c StreamCondition) HoldsMessages() bool {
	return c.Type == ConditionBufferStranded || c.Type == ConditionDeadLetters || c.Type == ConditionBacklogUnreadable
}

// HoldsMessages reports whether the node stores messages of the stream that need an operator. o may be nil.
func (o *Observed) HoldsMessages() bool {
	return o != nil && slices.ContainsFunc(o.Conditions, StreamCondition.HoldsMessages)
}

// Empty reports whether there are neither buffered messages nor dead letters.
func (b Backlog) Empty() bool { return b.Buffer.Messages == 0 && b.DeadLetters.Messages == 0 }

// Limits of one request.
const (
	MaxDeadLetterPage = 100
	MaxDeadLetterIDs  = 1000
)

// DeadLetter is a message that could not be delivered, as it was before the pipeline processed it.
// Its strings have passed through [Printable].
type DeadLetter struct {
	ID       int64             `json:"id" doc:"Identifies the dead letter within its stream. A replayed message that fails again gets a new ID."`
	FailedAt time.Time         `json:"failed_at" doc:"When the last attempt failed, by the node's clock."`
	Stage    string            `json:"stage" doc:"The component that failed."`
	Error    string            `json:"error" doc:"The error of the last attempt."`
	Attempts int               `json:"attempts" doc:"Number of attempts."`
	Size     int64             `json:"size" doc:"Size of the whole content, in bytes."`
	Preview  string            `json:"preview" doc:"The first 200 bytes of the content, with unprintable characters escaped."`
	Metadata map[string]string `json:"metadata,omitempty" doc:"The message's metadata, as text. Unset in lists."`
	Content  []byte            `json:"content,omitempty" doc:"Up to 1 MiB of the content from the requested offset, in base64. Unset in lists."`
}

// DeadLetterList is a page of a stream's dead letters, fetched from its node.
type DeadLetterList struct {
	Items []DeadLetter `json:"items" doc:"Dead letters, oldest first."`
	Total int64        `json:"total" doc:"Number of dead letters on all pages."`
	Last  int64        `json:"last" doc:"ID of the newest dead letter, or 0 if there is none."`
	Next  int64        `json:"next,omitempty" doc:"The after parameter for the next page. Unset on the last page."`
}

// MessageSelection selects stored messages to replay or purge.
type MessageSelection struct {
	IDs     []int64 `json:"ids,omitempty" doc:"Up to 1,000 dead letters. Those that do not exist are skipped."`
	All     bool    `json:"all,omitempty" doc:"Select all that exist when the node begins. Excludes ids."`
	Through int64   `json:"through,omitempty" doc:"With all, the highest ID to select. It makes the request safe to repeat."`
}

// BacklogChange is the result of a replay or purge.
type BacklogChange struct {
	Messages   int64 `json:"messages" doc:"Number of messages that were replayed or purged."`
	Unfinished bool  `json:"unfinished,omitempty" doc:"The node ran out of time. Repeat the request with through to continue."`
	Through    int64 `json:"through,omitempty" doc:"With all, the highest ID that was selected."`
	Stranded   bool  `json:"stranded,omitempty" doc:"Messages are in the buffer, and wait until the stream runs a pipeline."`
}

// Printable replaces invalid UTF-8 and unprintable characters, including line breaks, with Go's escape
// sequences. The result is safe to show on a terminal, and does not change if it is escaped again.
func Printable(text string) string {
	var b strings.Builder
	for text != "" {
		r, size := utf8.DecodeRuneInString(text)
		if r != utf8.RuneError && strconv.IsPrint(r) {
			b.WriteRune(r)
		} else {
			b.WriteString(strings.Trim(strconv.Quote(text[:size]), `"`))
		}
		text = text[size:]
	}
	return b.String()
}
