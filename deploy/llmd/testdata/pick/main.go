// Command pick stands in for Envoy in tests. It asks an endpoint picker where to send one completion
// request, and prints the headers that the picker sets as a JSON object.
//
//	pick ADDRESS [HEADER=VALUE]... < BODY
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	extproc "github.com/envoyproxy/go-control-plane/envoy/service/ext_proc/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
)

func main() {
	if err := run(os.Args[1], os.Args[2:]); err != nil {
		fmt.Fprintln(os.Stderr, "pick:", err)
		os.Exit(1)
	}
}

func run(address string, extraHeaders []string) error {
	body, err := io.ReadAll(os.Stdin)
	if err != nil {
		return err
	}
	headers := &corev3.HeaderMap{}
	for _, header := range append(extraHeaders, ":method=POST", ":path=/v1/completions", "content-type=application/json") {
		key, value, _ := strings.Cut(header, "=")
		headers.Headers = append(headers.Headers, &corev3.HeaderValue{Key: key, RawValue: []byte(value)})
	}

	conn, err := grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return err
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	stream, err := extproc.NewExternalProcessorClient(conn).Process(ctx)
	if err != nil {
		return err
	}

	// The picker answers for the headers once it has seen the whole body.
	for _, request := range []*extproc.ProcessingRequest{
		{Request: &extproc.ProcessingRequest_RequestHeaders{RequestHeaders: &extproc.HttpHeaders{Headers: headers}}},
		{Request: &extproc.ProcessingRequest_RequestBody{RequestBody: &extproc.HttpBody{Body: body, EndOfStream: true}}},
	} {
		if err := stream.Send(request); err != nil {
			return err
		}
	}
	response, err := stream.Recv()
	if err != nil {
		return err
	}
	if response.GetRequestHeaders() == nil {
		return fmt.Errorf("the picker refused the request: %v", response)
	}

	set := map[string]string{}
	for _, option := range response.GetRequestHeaders().GetResponse().GetHeaderMutation().GetSetHeaders() {
		set[strings.ToLower(option.GetHeader().GetKey())] = string(option.GetHeader().GetRawValue())
	}
	return json.NewEncoder(os.Stdout).Encode(set)
}
