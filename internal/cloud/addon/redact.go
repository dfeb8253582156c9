package addon

import (
	"cmp"
	"encoding/base64"
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// minSecretLength keeps values such as "true" from making a message unreadable.
const minSecretLength = 6

// Redact returns the start of message without the strings in document, which is decoded JSON. It also
// removes their quoted and base64 forms.
func Redact(message string, document any) string {
	message = fmt.Sprintf("%.16000s", message)
	secrets := appendSecrets(nil, document)
	// One secret can be a part of another.
	slices.SortFunc(secrets, func(a, b string) int { return cmp.Compare(len(b), len(a)) })
	for _, secret := range secrets {
		message = strings.ReplaceAll(message, secret, "…")
	}
	return fmt.Sprintf("%.1000s", message)
}

func appendSecrets(secrets []string, value any) []string {
	switch value := value.(type) {
	case map[string]any:
		for _, item := range value {
			secrets = appendSecrets(secrets, item)
		}
	case []any:
		for _, item := range value {
			secrets = appendSecrets(secrets, item)
		}
	case string:
		if len(value) >= minSecretLength {
			quoted := strconv.Quote(value)
			secrets = append(secrets, value, quoted[1:len(quoted)-1], base64.StdEncoding.EncodeToString([]byte(value)))
		}
	}
	return secrets
}
