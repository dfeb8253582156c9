package delivery

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"testing"

	"github.com/miekg/dns"

	"freehold.dev/freehold/internal/testkit/wait"
)

func TestMain(m *testing.M) {
	if len(os.Args) > 1 && os.Args[1] == Subcommand {
		os.Exit(Main())
	}
	os.Exit(m.Run())
}

var sample = Message{Title: "the title", Body: "the body"}

// serve returns the address of an HTTP server.
func serve(t *testing.T, handler http.HandlerFunc) string {
	server := httptest.NewServer(handler)
	t.Cleanup(server.Close)
	return server.Listener.Addr().String()
}

func TestRequests(t *testing.T) {
	for url, want := range map[string]string{
		"http://HOST/hook?key=a%2Fb":                             `POST /hook?key=a%2Fb  {"message":"the body","title":"the title"}`,
		"generic://HOST/hook?disabletls=yes":                     "POST /hook  the title\n\nthe body",
		"ntfy://HOST/topic?scheme=http":                          "POST /topic the title the body",
		"gotify://HOST/Aaa.bbb.ccc.ddd?disabletls=yes":           `"title":"the title"`,
		"mattermost://HOST/token?disabletls=yes":                 `POST /hooks/token  {"text":"the title\n\nthe body"`,
		"http://HOST/hook?messagekey=text&titlekey=subject&$a=b": `{"a":"b","subject":"the title","text":"the body"}`,
	} {
		requests := make(chan string, 1)
		host := serve(t, func(w http.ResponseWriter, r *http.Request) {
			body, _ := io.ReadAll(r.Body)
			requests <- fmt.Sprintf("%s %s %s %s", r.Method, r.URL, r.Header.Get("Title"), body)
			fmt.Fprint(w, "{}")
		})
		if err := Send(t.Context(), strings.Replace(url, "HOST", host, 1), sample); err != nil {
			t.Errorf("%s: %v", url, err)
		} else if got := <-requests; !strings.Contains(got, want) {
			t.Errorf("%s: got %q, want %q", url, got, want)
		}
	}
}

func TestErrorsHaveTheCauseButNotTheURL(t *testing.T) {
	host := serve(t, func(w http.ResponseWriter, r *http.Request) {
		w.WriteHeader(http.StatusForbidden)
		_, password, _ := r.BasicAuth()
		fmt.Fprintf(w, `{"code": 40301, "error": "no access to %s with %s"}`, r.URL.Path, password)
	})
	for url, want := range map[string]string{
		"http://127.0.0.1:1/hunter2?key=hunter2":                  "connection refused",
		"smtp://ada:hunter2@127.0.0.1:1/?from=a@b.c&to=a@b.c":     "connection refused",
		"http://" + host + "/hunter2":                             "403 Forbidden",
		"ntfy://ada:hunter2%2F1@" + host + "/hunter2?scheme=http": "no access",
	} {
		got := fmt.Sprint(Send(t.Context(), url, sample))
		if !strings.Contains(got, want) || strings.Contains(got, "hunter2") {
			t.Errorf("%s: got %q, want %q and no secret", url, got, want)
		}
	}
}

// A service that refuses redirects has the transport, and so its policy for addresses too.
func TestNoServiceFollowsARedirect(t *testing.T) {
	host := serve(t, func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != "/login" {
			http.Redirect(w, r, "/login?from=hunter2", http.StatusFound)
			return
		}
		fmt.Fprint(w, "{}")
	})
	for _, url := range []string{
		"http://HOST/hunter2",
		"ntfy://HOST/hunter2?scheme=http",
		"gotify://HOST/Ahunter2.ccc.dd?disabletls=yes",
		"mattermost://HOST/hunter2?disabletls=yes",
		"matrix://:hunter2@HOST?rooms=!a:b&disabletls=yes",
	} {
		got := fmt.Sprint(Send(t.Context(), strings.Replace(url, "HOST", host, 1), sample))
		if !strings.Contains(got, "redirect (302)") || strings.Contains(got, "hunter2") {
			t.Errorf("%s: got %q, want a refusal and no secret", url, got)
		}
	}
}

// resolveAllNamesTo makes the default resolver return one IPv6 address for every name, until the test ends.
func resolveAllNamesTo(t *testing.T, address string) {
	answer := func(conn *dns.Conn) {
		defer conn.Close()
		query, err := conn.ReadMsg()
		if err != nil {
			return
		}
		reply := new(dns.Msg).SetReply(query)
		reply.Authoritative = true
		if question := query.Question[0]; question.Qtype == dns.TypeAAAA {
			header := dns.RR_Header{Name: question.Name, Rrtype: dns.TypeAAAA, Class: dns.ClassINET}
			reply.Answer = []dns.RR{&dns.AAAA{Hdr: header, AAAA: net.ParseIP(address)}}
		}
		_ = conn.WriteMsg(reply)
	}
	original := net.DefaultResolver
	t.Cleanup(func() { net.DefaultResolver = original })
	net.DefaultResolver = &net.Resolver{PreferGo: true, Dial: func(context.Context, string, string) (net.Conn, error) {
		client, server := net.Pipe()
		go answer(&dns.Conn{Conn: server})
		return client, nil
	}}
}

func TestNameOfALinkLocalAddressIsRefused(t *testing.T) {
	resolveAllNamesTo(t, "fe80::1")
	for _, name := range []string{"HTTP_PROXY", "HTTPS_PROXY", "http_proxy", "https_proxy"} {
		t.Setenv(name, "")
	}
	for _, url := range []string{
		"https://metadata.test/hook",
		"ntfy://metadata.test/topic",
		"smtp://metadata.test:25/?from=a@b.c&to=a@b.c",
		"smtp://metadata.test:465/?from=a@b.c&to=a@b.c&encryption=ImplicitTLS",
	} {
		// Send would run a child process, which has its own resolver.
		if got := fmt.Sprint(send(url, sample)); !strings.Contains(got, "metadata addresses are not allowed") {
			t.Errorf("%s: got %q, want a refusal", url, got)
		}
	}
}

func TestCertificatesAreVerifiedUnlessTheURLSaysOtherwise(t *testing.T) {
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, "{}") }))
	defer server.Close()
	for url, delivered := range map[string]bool{
		"https://HOST/hook":                                    false,
		"https://HOST/hook?skiptlsverify=no":                   false,
		"https://HOST/hook?insecureskipverify=yes":             false,
		"https://HOST/hook?skiptlsverify=yes":                  true,
		"ntfy://HOST/topic":                                    false,
		"ntfy://HOST/topic?disabletlsverification=yes":         true,
		"gotify://HOST/Aaa.bbb.ccc.ddd?insecureskipverify=yes": true,
	} {
		err := Send(t.Context(), strings.Replace(url, "HOST", server.Listener.Addr().String(), 1), sample)
		if (err == nil) != delivered {
			t.Errorf("%s: got %v, want delivered = %t", url, err, delivered)
		}
	}
}

func TestCancellationClosesTheConnectionToASilentServer(t *testing.T) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	result := make(chan error, 2)
	go func() { result <- Send(ctx, "smtp://"+listener.Addr().String()+"/?from=a@b.c&to=a@b.c", sample) }()
	conn, err := listener.Accept()
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	cancel()
	if wait.Receive(t, "Send returns", result) == nil {
		t.Error("Send succeeded")
	}
	go func() {
		_, err := conn.Read(make([]byte, 1))
		result <- err
	}()
	if err := wait.Receive(t, "the connection is closed", result); !errors.Is(err, io.EOF) {
		t.Errorf("read: %v", err)
	}
}

var checks = map[string]string{
	"https://example.com/hunter2":                                       "",
	"smtp://ada:hunter2@example.com:587/?from=a@b.c&to=d@e.f":           "",
	"slack://hook:T00000000-B00000000-hunter2XXXXXXXXXXXXXXXXX@webhook": "",
	"discord://hunter2@693853386302554172":                              "",
	"telegram://12345:hunter2@telegram?chats=@ops":                      "",
	"matrix://:hunter2@example.com?rooms=!a:example.com":                "",

	"hunter2":                        "must be a URL",
	"example.com:8080/hunter2":       "with a scheme",
	"smtp://a:hunter2%zz@b":          "must be a URL",
	"hunter2://example.com":          "must have the scheme",
	"logger://hunter2":               "must have the scheme",
	"ntfy://example.com/a#hunter2":   "percent-encoded",
	"matrix://ada:hunter2@a.b":       "access token",
	"telegram://1x:hunter2@telegram": "invalid telegram token",
	"smtp://a.b/?to=hunter2@b.c":     "fromAddress missing",
	"smtp://a.b/?from=a&To=b,c":      "one recipient",
	"smtp://a.b/?timeout=hunter2":    "timeout",
	"http://169.254.169.254/hunter2": "metadata addresses",
	"smtp://[fe80::1]/?from=a&to=b":  "metadata addresses",
	"ntfy://0xa9fea9fe/hunter2":      "four decimal numbers",
	"ntfy://a.b/topic?hunter2":       "not a valid config key",
}

func TestCheck(t *testing.T) {
	for url, want := range checks {
		_, err := Check(url)
		got := fmt.Sprint(err)
		if (err == nil) != (want == "") || !strings.Contains(got, want) || strings.Contains(got, "hunter2") {
			t.Errorf("%s: got %q, want %q and no secret", url, got, want)
		}
	}
}

func FuzzCheck(f *testing.F) {
	for url := range checks {
		f.Add(url)
	}
	f.Fuzz(func(t *testing.T, url string) {
		if _, err := Check(url); err != nil && strings.Contains(url, "://") && len(url) > 60 && strings.Contains(err.Error(), url) {
			t.Errorf("the error %q has the URL", err)
		}
	})
}
