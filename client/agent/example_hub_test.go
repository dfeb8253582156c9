package agent_test

import (
	"crypto/ed25519"
	"encoding/base64"
	"encoding/json"
	"net/http"
	"net/http/httptest"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
)

const sessionToken = "valid"

func storedCredentials() (refreshCredential string, key ed25519.PrivateKey) {
	return "refresh", ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))
}

// startFakeHub serves as much of the agent API as the examples use.
func startFakeHub() *httptest.Server {
	return httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		status, body := hubResponse(r)
		w.WriteHeader(status)
		json.NewEncoder(w).Encode(body)
	}))
}

func hubResponse(r *http.Request) (status int, body any) {
	session := agentv1.Session{SessionToken: sessionToken}
	refreshCredential, key := storedCredentials()
	switch route := r.Method + " " + r.URL.Path; {
	case route == "POST /agent/v1/enroll":
		return http.StatusOK, agentv1.EnrollResponse{Session: session, RefreshCredential: refreshCredential}
	case route == "POST /agent/v1/session":
		const challenge = "nonce"
		var in agentv1.SessionRequest
		json.NewDecoder(r.Body).Decode(&in)
		signature := ed25519.Sign(key, agentv1.SessionStatement(in.NodeID, in.BootID, challenge))
		if in.Signature == base64.StdEncoding.EncodeToString(signature) {
			return http.StatusOK, session
		}
		details := map[string]string{"challenge": challenge}
		return http.StatusUnauthorized, hubv1.Problem{Code: agentv1.CodeChallenge, Message: "sign the challenge", Details: details}
	case r.Header.Get("Authorization") != "Bearer "+sessionToken:
		return http.StatusUnauthorized, hubv1.Problem{Code: agentv1.CodeSessionExpired, Message: "the session has expired"}
	case route == "POST /agent/v1/reports":
		return http.StatusOK, agentv1.ReportResponse{AcceptedSeq: 1}
	case route == "GET /agent/v1/commands":
		command := agentv1.Command{StreamID: "orders", Generation: 1, State: hubv1.StateRunning, ConfigVersion: "cfg-1"}
		return http.StatusOK, agentv1.Commands{Commands: []agentv1.Command{command}}
	}
	return http.StatusNotFound, hubv1.Problem{Code: hubv1.CodeNotFound, Message: "not found"}
}
