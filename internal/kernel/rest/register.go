package rest

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"net/http"
	"net/url"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/danielgtaylor/huma/v2"
	"github.com/danielgtaylor/huma/v2/adapters/humago"
)

// Register adds an operation, and panics if it is invalid. As in huma, fields of I tagged path,
// query or header are parameters. A Body field is decoded strictly from JSON; a RawBody []byte
// field receives the unparsed body. Tagged fields of O are response headers, and its Body is
// encoded as JSON unless it is a []byte. A mutation rejects ?dryRun=true unless I has that parameter.
func Register[I, O any](a *API, op Operation, handler func(context.Context, *I) (*O, error)) {
	a.prepareOperation(&op)
	spec := a.newInputSpec(op, reflect.TypeFor[I]())
	doc := a.document(op)
	doc.Metadata = map[string]any{inputSpecKey: spec}
	if spec.hasBody && spec.schema == nil && op.Consumes != "" {
		doc.RequestBody = &huma.RequestBody{Required: true, Content: map[string]*huma.MediaType{
			op.Consumes: {Schema: &huma.Schema{Type: "string", Format: "binary"}},
		}}
		defer delete(doc.RequestBody.Content, "application/octet-stream") // huma adds it to every raw body
	}
	huma.Register(a.huma, doc, func(ctx context.Context, in *I) (*O, error) {
		out, err := handler(ctx, in)
		if err != nil {
			return nil, humaError{a.Problem(ctx, err)}
		}
		return out, nil
	})
}

// Handle adds an operation whose handler does its own decoding and encoding. Reading more than
// op.MaxBody bytes of the body returns an *http.MaxBytesError.
func (a *API) Handle(op Operation, h http.Handler) {
	a.prepareOperation(&op)
	if !op.Hidden {
		doc := a.document(op)
		if op.Consumes != "" {
			doc.RequestBody = &huma.RequestBody{Content: map[string]*huma.MediaType{op.Consumes: {}}}
		}
		for _, name := range wildcards(op.Path) {
			doc.Parameters = append(doc.Parameters, &huma.Param{Name: name, In: "path", Required: true, Schema: &huma.Schema{Type: "string"}})
		}
		switch op.Method {
		case http.MethodGet, http.MethodPost, http.MethodPut, http.MethodPatch, http.MethodDelete, http.MethodHead, http.MethodOptions, http.MethodTrace:
			a.huma.OpenAPI().AddOperation(&doc)
		}
	}
	rt := a.route(op)
	a.mux.HandleFunc(op.Method+" "+op.Path, func(w http.ResponseWriter, r *http.Request) {
		a.serve(rt, w, r, func(w *response, r *http.Request) {
			r.Body = http.MaxBytesReader(w, r.Body, op.MaxBody)
			h.ServeHTTP(w, r)
			if w.status == 0 && r.Context().Err() != nil {
				// net/http would send 200 for a handler that gave up without responding.
				a.fail(w, r, r.Context().Err())
				return
			}
			if w.status < http.StatusBadRequest {
				a.notifyAccepted(rt, r)
			}
		})
	})
}

// Fail writes err in the API's error envelope. It is for handlers added with Handle.
func (a *API) Fail(w http.ResponseWriter, r *http.Request, err error) {
	rw, ok := w.(*response)
	if !ok {
		rw = &response{ResponseWriter: w}
	}
	a.fail(rw, r, err)
}

const inputSpecKey = "rest.inputSpec"

// inputSpec describes how a request is read and validated before huma handles it.
type inputSpec struct {
	op       Operation
	hasBody  bool
	schema   *bodySchema // nil for a raw body
	required bool
	// isList is set if the input has paging or watch parameters.
	isList bool
}

func (a *API) newInputSpec(op Operation, input reflect.Type) *inputSpec {
	spec := &inputSpec{op: op, isList: input.Implements(reflect.TypeFor[listInput]())}
	if input.Kind() != reflect.Struct {
		panic(fmt.Sprintf("rest: the input of %s must be a struct", op.ID))
	}
	for f := range input.Fields() {
		if f.Anonymous && !f.IsExported() {
			panic(fmt.Sprintf("rest: the input of %s embeds the unexported type %s, whose parameters huma ignores: export it", op.ID, f.Type))
		}
	}
	if f, ok := input.FieldByName("Body"); ok {
		spec.hasBody = true
		spec.schema = newBodySchema(f.Type, map[reflect.Type]*bodySchema{})
		spec.required = f.Type.Kind() != reflect.Pointer || f.Tag.Get("required") == "true"
	} else if _, ok := input.FieldByName("RawBody"); ok {
		spec.hasBody = true
	}
	return spec
}

// read checks the request's query and media type, and returns its body.
func (spec *inputSpec) read(w *response, r *http.Request) ([]byte, error) {
	if r.URL.RawQuery != "" {
		if _, err := url.ParseQuery(r.URL.RawQuery); err != nil {
			return nil, BadRequest("malformed query string: percent-encode its values")
		}
	}
	// Read even an unwanted body, because only then does net/http detect a disconnection.
	body, err := readBody(w, r, spec.op.MaxBody)
	switch {
	case err != nil || !spec.hasBody:
		return nil, err
	case spec.schema != nil && len(body) > 0:
		err = checkMediaType(r, "application/json")
	case spec.schema == nil && spec.op.Consumes != "":
		err = checkMediaType(r, spec.op.Consumes)
	}
	return body, err
}

// validate checks a JSON body against the operation's schema.
func (spec *inputSpec) validate(body []byte) error {
	optionalAndAbsent := !spec.required && len(body) == 0
	if spec.schema == nil || optionalAndAbsent {
		return nil
	}
	return spec.schema.validate(body)
}

// adapter implements [huma.Adapter] on the API's mux.
type adapter struct{ api *API }

func (ad adapter) ServeHTTP(w http.ResponseWriter, r *http.Request) { ad.api.mux.ServeHTTP(w, r) }

func (ad adapter) Handle(doc *huma.Operation, handler func(huma.Context)) {
	a := ad.api
	spec := doc.Metadata[inputSpecKey].(*inputSpec)
	rt := a.route(spec.op)
	rt.dryRun = slices.ContainsFunc(doc.Parameters, func(p *huma.Param) bool { return p.In == "query" && p.Name == dryRunParam })
	a.mux.HandleFunc(spec.op.Method+" "+spec.op.Path, func(w http.ResponseWriter, r *http.Request) {
		a.serve(rt, w, r, func(w *response, r *http.Request) {
			ctx, cancel := context.WithCancelCause(r.Context())
			defer cancel(nil)
			r = r.WithContext(ctx)
			limit := handlerTimeout + spec.op.MaxDuration
			timeout := time.AfterFunc(limit, func() { cancel(Unavailable("the request did not finish within %s; try again", limit)) })
			defer timeout.Stop()

			body, err := spec.read(w, r)
			if err != nil {
				a.fail(w, r, err)
				return
			}
			release, err := acquireHandler(ctx, spec.isList, len(body))
			if err != nil {
				a.fail(w, r, err)
				return
			}
			defer release()
			if err := spec.validate(body); err != nil {
				release()
				a.fail(w, r, err)
				return
			}
			x := &exchange{
				humaContext: humago.NewContext(doc, r, w), r: r, w: w, body: body, out: new(bytes.Buffer),
				reauthorize: func(access Access) error { return a.Reauthorize(r, cmp.Or(access, spec.op.Access)) },
				handled: func() {
					timeout.Stop()
					release()
				},
			}
			handler(x)
			x.handled()
			if x.problemStatus == 0 {
				a.notifyAccepted(rt, r)
			}
			if x.streamed {
				return
			}
			if clientGone(ctx) {
				w.abort()
			}
			w.writeBody(ctx, cmp.Or(x.problemStatus, x.status, http.StatusOK), x.out.Bytes())
		})
	})
}

// humaError carries a Problem through huma to transform.
type humaError struct{ *Problem }

func (e humaError) GetStatus() int          { return e.Status }
func (e humaError) GetHeaders() http.Header { return e.Header }

// transform renders problems and huma's own errors in the API's envelope.
func (a *API) transform(ctx huma.Context, _ string, v any) (any, error) {
	var p *Problem
	switch e := v.(type) {
	case humaError:
		p = e.Problem
	case *huma.ErrorModel:
		p = a.humaProblem(ctx.Context(), e)
	default:
		return v, nil
	}
	requestFrom(ctx.Context()).notifyRejected(p)
	ctx.SetHeader("Content-Type", a.config.ProblemType)
	ctx.(*exchange).problemStatus = p.Status
	return a.config.Envelope(ctx.Context(), p), nil
}

// humaProblem converts an error from huma, which validates only parameters here.
func (a *API) humaProblem(ctx context.Context, e *huma.ErrorModel) *Problem {
	if e.Status >= 500 {
		return internalError(ctx)
	}
	causes := make([]Cause, 0, len(e.Errors))
	for _, d := range e.Errors {
		_, field, ok := strings.Cut(d.Location, ".")
		if !ok {
			field = d.Location
		}
		causes = append(causes, Cause{Field: field, Message: d.Message})
	}
	if p := Invalid(causes...); p != nil {
		return p
	}
	return BadRequest("%s", e.Detail)
}

// document returns the huma description of op.
func (a *API) document(op Operation) huma.Operation {
	doc := huma.Operation{
		OperationID: op.ID, Method: op.Method, Path: op.Path, Summary: op.Summary, Description: op.Description,
		Tags: op.Tags, DefaultStatus: op.Status, Hidden: op.Hidden,
		// inputSpec limits and validates the body before huma sees it.
		MaxBodyBytes: -1, BodyReadTimeout: -1, SkipValidateBody: true,
		Extensions: map[string]any{"x-access": string(op.Access)},
		Responses:  map[string]*huma.Response{},
	}
	if op.Access == Public {
		doc.Security = []map[string][]string{}
	} else {
		doc.Security = a.security
	}
	example := reflect.TypeOf(a.config.Envelope(context.Background(), &Problem{Status: http.StatusBadRequest}))
	doc.Responses["default"] = &huma.Response{
		Description: "The request failed.",
		Content: map[string]*huma.MediaType{a.config.ProblemType: {
			Schema: a.huma.OpenAPI().Components.Schemas.Schema(example, true, "Error"),
		}},
	}
	if op.Produces != "" {
		status := cmp.Or(op.Status, http.StatusOK)
		doc.Responses[strconv.Itoa(status)] = &huma.Response{
			Description: http.StatusText(status),
			Content:     map[string]*huma.MediaType{op.Produces: {Schema: &huma.Schema{Type: "string"}}},
		}
	}
	return doc
}
