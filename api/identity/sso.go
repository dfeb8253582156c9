package identity

// SSOAccount is a user's account at an identity provider. Issuer and Subject identify it.
type SSOAccount struct {
	Issuer   string `json:"issuer" doc:"The issuer URL of the identity provider."`
	Subject  string `json:"subject" doc:"The provider's ID of the account."`
	Username string `json:"username" doc:"The name of the account at the last login."`
}

// SSOSettings describes a server's single sign-on.
type SSOSettings struct {
	Enabled bool   `json:"enabled" doc:"Whether single sign-on is configured."`
	URL     string `json:"url,omitempty" doc:"The page that starts a login in a browser. Its query parameters are the fields of the start request."`
}

// SSOStart starts a login in a browser.
type SSOStart struct {
	Next      string `json:"next,omitempty" doc:"The path of the console page to return to. Anything else stands for the overview."`
	Challenge string `json:"challenge,omitempty" doc:"The S256 challenge (RFC 7636) of a CLI. If set, the login yields a code for that CLI instead of a session."`
}

// SSORedirect sends the browser to the identity provider.
type SSORedirect struct {
	URL string `json:"url" doc:"The identity provider's login page, to which the browser must go."`
}

// SSOCallback holds the query parameters with which the identity provider sent the browser back.
type SSOCallback struct {
	State            string `json:"state" required:"true" doc:"The state parameter, which ties the response to the login that this browser started."`
	Code             string `json:"code,omitempty" doc:"The authorization code, if the login succeeded."`
	Error            string `json:"error,omitempty" doc:"The OAuth error code, if the login failed."`
	ErrorDescription string `json:"errorDescription,omitempty" doc:"The identity provider's explanation of the error."`
}

// SSOResult is the outcome of a login in a browser.
type SSOResult struct {
	User string `json:"user" doc:"The name of the authenticated user."`
	Role string `json:"role" enum:"view,edit,admin" doc:"The role that determines what the caller may do."`
	Next string `json:"next" doc:"The path of the console page to return to."`
	Code string `json:"code,omitempty" doc:"The code to paste into the CLI, if the login has a challenge. It ends in @ and the host of this server."`
}

// SSOCode is exchanged for a session.
type SSOCode struct {
	Code     string `json:"code" required:"true" doc:"The code that the browser showed. It works once, within five minutes."`
	Verifier string `json:"verifier" required:"true" doc:"The secret from which the challenge was computed."`
}
