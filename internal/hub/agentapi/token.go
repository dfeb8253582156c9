package agentapi

import (
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"encoding/binary"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/golang-jwt/jwt/v5"

	agentv1 "freehold.dev/freehold/api/agent"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/problem"
	"freehold.dev/freehold/internal/kernel/rest"
)

// Audiences keep one kind of credential from being used as another.
const (
	audienceSession = "freehold-agent"
	audienceRefresh = "freehold-agent-refresh"
	issuer          = "freehold-hub"
	// maxToken is the maximum token length in bytes.
	maxToken = 4096
	// refreshTTL is effectively unlimited. Deletion or re-enrollment revokes the credential.
	refreshTTL   = 100 * 365 * 24 * time.Hour
	challengeTTL = 2 * time.Minute
)

// claims are the JWT claims of a session token or a refresh credential. Subject is the node ID.
// Only a session token has BootID and BootSeq.
type claims struct {
	jwt.RegisteredClaims
	NodeUID    string `json:"uid"`
	Credential string `json:"crd"`
	BootID     string `json:"bid,omitempty"`
	BootSeq    int64  `json:"bsq,omitempty"`
}

func (c *claims) boot() hub.Boot { return hub.Boot{ID: c.BootID, Seq: c.BootSeq} }

// tokens issues and verifies stateless tokens and challenges.
type tokens struct {
	key, refreshKey  []byte
	now              func() time.Time
	session, refresh *jwt.Parser
}

func newTokens(key, refreshKey []byte, now func() time.Time) *tokens {
	parser := func(audience string) *jwt.Parser {
		return jwt.NewParser(
			jwt.WithValidMethods([]string{jwt.SigningMethodHS256.Alg()}), jwt.WithIssuer(issuer), jwt.WithAudience(audience),
			jwt.WithExpirationRequired(), jwt.WithStrictDecoding(), jwt.WithTimeFunc(now))
	}
	return &tokens{key: key, refreshKey: refreshKey, now: now, session: parser(audienceSession), refresh: parser(audienceRefresh)}
}

func (t *tokens) sign(c claims, key []byte, audience string, ttl time.Duration) (string, time.Time, error) {
	now := t.now().UTC().Truncate(time.Second)
	c.Issuer, c.Audience = issuer, jwt.ClaimStrings{audience}
	c.IssuedAt = jwt.NewNumericDate(now)
	c.ExpiresAt = jwt.NewNumericDate(now.Add(ttl))
	text, err := jwt.NewWithClaims(jwt.SigningMethodHS256, c).SignedString(key)
	if err != nil {
		return "", time.Time{}, fmt.Errorf("sign token for node %q: %w", c.Subject, err)
	}
	return text, now.Add(ttl), nil
}

func (t *tokens) newSession(node, uid, credential string, boot hub.Boot) (agentv1.Session, error) {
	c := claims{NodeUID: uid, Credential: credential, BootID: boot.ID, BootSeq: boot.Seq,
		Subject: node}
	text, expires, err := t.sign(c, t.key, audienceSession, hub.SessionTTL)
	if err != nil {
		return agentv1.Session{}, err
	}
	return agentv1.Session{SessionToken: text, ExpiresAt: expires, ExpiresIn: int(hub.SessionTTL / time.Second)}, nil
}

func (t *tokens) newRefresh(node, uid, credential string) (string, error) {
	c := claims{NodeUID: uid, Credential: credential,
		Subject: node}
	text, _, err := t.sign(c, t.refreshKey, audienceRefresh, refreshTTL)
	return text, err
}

func (t *tokens) parse(parser *jwt.Parser, key []byte, text string) (*claims, error) {
	if text == "" || len(text) > maxToken {
		return nil, jwt.ErrTokenMalformed
	}
	var c claims
	if _, err := parser.ParseWithClaims(text, &c, func(*jwt.Token) (any, error) { return key, nil }); err != nil {
		return nil, err
	}
	if c.Subject == "" || c.NodeUID == "" || c.Credential == "" {
		return nil, jwt.ErrTokenInvalidClaims
	}
	return &c, nil
}

func (t *tokens) verifySession(text string) (*claims, error) {
	c, err := t.parse(t.session, t.key, text)
	switch {
	case errors.Is(err, jwt.ErrTokenExpired):
		return nil, problem.New(http.StatusUnauthorized, agentv1.CodeSessionExpired, "session expired; renew it with POST "+Prefix+"/session", nil)
	case err != nil || c.BootID == "":
		return nil, unauthorized("invalid session token; create a session with POST " + Prefix + "/session (operator tokens are valid only for /api/v1)")
	}
	return c, nil
}

func (t *tokens) verifyRefresh(text string) (*claims, *rest.Problem) {
	c, err := t.parse(t.refresh, t.refreshKey, text)
	if err != nil {
		return nil, unauthorized("invalid refresh credential; enroll the node again with a new enrollment token")
	}
	return c, nil
}

// A challenge consists of a timestamp (bytes 0 to 7), a nonce (bytes 8 to 23) and a MAC. The MAC covers
// the timestamp, the nonce, the node UID and the boot ID.
const challengeSize = 8 + 16 + sha256.Size

func (t *tokens) challenge(uid, bootID string) string {
	b := make([]byte, 0, challengeSize)
	b = binary.BigEndian.AppendUint64(b, uint64(t.now().UnixMicro()))
	b = b[:24]
	_, _ = rand.Read(b[8:24])
	return base64.RawURLEncoding.EncodeToString(append(b, t.challengeMAC(b, uid, bootID)...))
}

// verifyChallenge returns a challenge's issue time and whether it is valid for this node and boot.
func (t *tokens) verifyChallenge(challenge, uid, bootID string) (issuedAt time.Time, ok bool) {
	b, err := base64.RawURLEncoding.Strict().DecodeString(challenge)
	if err != nil || len(b) != challengeSize {
		return time.Time{}, false
	}
	head, mac := b[:24], b[24:]
	if !hmac.Equal(mac, t.challengeMAC(head, uid, bootID)) {
		return time.Time{}, false
	}
	issuedAt = time.UnixMicro(int64(binary.BigEndian.Uint64(b[:8])))
	return issuedAt, t.now().Before(issuedAt.Add(challengeTTL))
}

func (t *tokens) challengeMAC(head []byte, uid, bootID string) []byte {
	mac := hmac.New(sha256.New, t.key)
	for _, part := range [][]byte{[]byte("challenge"), head, []byte(uid), []byte(bootID)} {
		mac.Write(binary.BigEndian.AppendUint32(nil, uint32(len(part))))
		mac.Write(part)
	}
	return mac.Sum(nil)
}
