package talosim

import (
	"context"
	"fmt"
	"strings"
	"sync"

	"github.com/siderolabs/talos/pkg/machinery/api/common"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
)

// interceptUnary authenticates a call and dispatches it to its target machines. In a fan-out, the
// responses and errors are merged and tagged with their nodes.
func (s *session) interceptUnary(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
	roles, err := s.callerRoles(ctx)
	if err != nil {
		return nil, err
	}
	nodes, fanOut, err := s.route(ctx, info.FullMethod)
	if err != nil {
		return nil, err
	}
	invoke := func(target *session) (any, error) {
		ctx, err := target.authorize(ctx, info.FullMethod, roles)
		if err != nil {
			return nil, err
		}
		return handler(ctx, req)
	}
	switch {
	case len(nodes) == 0:
		return invoke(s)
	case !fanOut:
		target, err := s.peerSession(nodes[0])
		if err != nil {
			return nil, err
		}
		return invoke(target)
	}
	out, err := newReply(info.FullMethod)
	if err != nil {
		return nil, err
	}
	// Handlers do no network I/O, so there is nothing to gain from calling them concurrently.
	for _, node := range nodes {
		var reply any
		target, err := s.peerSession(node)
		if err == nil {
			reply, err = invoke(target)
		}
		msg, _ := reply.(proto.Message)
		appendReply(out, node, msg, err)
	}
	return out, nil
}

// newReply returns an empty response message for a gRPC method.
func newReply(fullMethod string) (proto.Message, error) {
	service, method, _ := strings.Cut(strings.TrimPrefix(fullMethod, "/"), "/")
	d, err := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(service).Append(protoreflect.Name(method)))
	if err != nil {
		return nil, fmt.Errorf("look up method %s: %w", fullMethod, err)
	}
	typ, err := protoregistry.GlobalTypes.FindMessageByName(d.(protoreflect.MethodDescriptor).Output().FullName())
	if err != nil {
		return nil, fmt.Errorf("look up the response type of %s: %w", fullMethod, err)
	}
	return typ.New().Interface(), nil
}

func setMetadata(m protoreflect.Message, node string, err error) {
	md := &common.Metadata{Hostname: node}
	if err != nil {
		md.Error = err.Error()
		md.Status = status.Convert(err).Proto()
	}
	if f := m.Descriptor().Fields().ByName("metadata"); f != nil {
		m.Set(f, protoreflect.ValueOfMessage(md.ProtoReflect()))
	}
}

// appendReply appends a node's response or error to the "messages" field of out.
func appendReply(out proto.Message, node string, reply proto.Message, err error) {
	f := out.ProtoReflect().Descriptor().Fields().ByName("messages")
	if f == nil {
		return
	}
	list := out.ProtoReflect().Mutable(f).List()
	if err != nil {
		e := list.NewElement()
		setMetadata(e.Message(), node, err)
		list.Append(e)
		return
	}
	from := reply.ProtoReflect().Get(f).List()
	for i := range from.Len() {
		setMetadata(from.Get(i).Message(), node, nil)
		list.Append(from.Get(i))
	}
}

// interceptStream is the streaming counterpart of interceptUnary.
func (s *session) interceptStream(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
	roles, err := s.callerRoles(ss.Context())
	if err != nil {
		return err
	}
	nodes, fanOut, err := s.route(ss.Context(), info.FullMethod)
	if err != nil {
		return err
	}
	// A proxied stream ends when either the proxy or the target shuts down.
	ctx, cancel := context.WithCancel(ss.Context())
	defer cancel()
	stopWatchingProxy := context.AfterFunc(s.streamCtx, cancel)
	defer stopWatchingProxy()
	invoke := func(target *session, stream *nodeStream) error {
		ctx, err := target.authorize(ctx, info.FullMethod, roles)
		if err != nil {
			return err
		}
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		stopWatchingTarget := context.AfterFunc(target.streamCtx, cancel)
		defer stopWatchingTarget()
		stream.ctx = ctx
		return handler(srv, stream)
	}
	switch {
	case len(nodes) == 0:
		return invoke(s, &nodeStream{ServerStream: ss})
	case !fanOut:
		target, err := s.peerSession(nodes[0])
		if err != nil {
			return err
		}
		return invoke(target, &nodeStream{ServerStream: ss})
	}
	shared := &sharedStream{}
	var wg sync.WaitGroup
	for _, node := range nodes {
		wg.Go(func() {
			target, err := s.peerSession(node)
			if err == nil {
				err = invoke(target, &nodeStream{ServerStream: ss, shared: shared, node: node})
			}
			if err == nil || ctx.Err() != nil {
				return
			}
			if m, merr := newReply(info.FullMethod); merr == nil {
				setMetadata(m.ProtoReflect(), node, err)
				shared.send.Lock()
				defer shared.send.Unlock()
				_ = ss.SendMsg(m)
			}
		})
	}
	wg.Wait()
	return nil
}

// sharedStream serializes the sends of a fan-out and replays its single request to every node.
type sharedStream struct {
	send    sync.Mutex
	recv    sync.Once
	request proto.Message
	err     error
}

// nodeStream is the stream passed to one node's handler. shared is nil except in a fan-out.
type nodeStream struct {
	grpc.ServerStream
	ctx    context.Context
	shared *sharedStream
	node   string
}

func (n *nodeStream) Context() context.Context { return n.ctx }

func (n *nodeStream) SendMsg(m any) error {
	if n.shared == nil {
		return n.ServerStream.SendMsg(m)
	}
	if pm, ok := m.(proto.Message); ok {
		pm = proto.Clone(pm)
		setMetadata(pm.ProtoReflect(), n.node, nil)
		m = pm
	}
	n.shared.send.Lock()
	defer n.shared.send.Unlock()
	return n.ServerStream.SendMsg(m)
}

func (n *nodeStream) RecvMsg(m any) error {
	pm, ok := m.(proto.Message)
	if n.shared == nil || !ok {
		return n.ServerStream.RecvMsg(m)
	}
	n.shared.recv.Do(func() {
		n.shared.request = pm.ProtoReflect().New().Interface()
		n.shared.err = n.ServerStream.RecvMsg(n.shared.request)
	})
	if n.shared.err != nil {
		return n.shared.err
	}
	proto.Merge(pm, n.shared.request)
	return nil
}
