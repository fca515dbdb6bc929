package traceexport

import (
	"encoding/pem"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestEndpointIsResolved(t *testing.T) {
	for variables, want := range map[string]string{
		"":                         "http://localhost:4318/v1/traces",
		"PROTOCOL=grpc":            "http://localhost:4317/v1/traces",
		"ENDPOINT=HTTPS://c/otlp/": "https://c/otlp/v1/traces",
		"ENDPOINT=http://c TRACES_ENDPOINT=https://d":                    "https://d/",
		"TRACES_ENDPOINT=http://d/spans/":                                "http://d/spans/",
		"ENDPOINT=c:4318 INSECURE=true":                                  "",
		"PROTOCOL=grpc ENDPOINT=[::1]:4317":                              "https://[::1]:4317/v1/traces",
		"PROTOCOL=grpc ENDPOINT=c:1 INSECURE=TRUE":                       "http://c:1/v1/traces",
		"PROTOCOL=grpc ENDPOINT=c:1 INSECURE=true TRACES_INSECURE=false": "https://c:1/v1/traces",
		"PROTOCOL=grpc ENDPOINT=unix:///run/c":                           "",
	} {
		values := map[string]string{"OTEL_TRACES_EXPORTER": "otlp"}
		for v := range strings.FieldsSeq(variables) {
			name, value, _ := strings.Cut(v, "=")
			values["OTEL_EXPORTER_OTLP_"+name] = value
		}
		s, err := readSettings(func(name string) string { return values[name] })
		if (err != nil) != (want == "") || (err == nil && s.endpoint.String() != want) {
			t.Errorf("%s: got %v (%v), want %q", variables, s.endpoint, err, want)
		}
	}
}

// The listener sees whether the first bytes of the connection begin a TLS handshake.
func TestSchemeDecidesOnTLS(t *testing.T) {
	for _, tt := range []struct {
		protocol, scheme, insecure string
		usesTLS                    bool
	}{
		{protocolHTTP, "https://", "true", true},
		{"http/json", "https://", "true", true},
		{protocolGRPC, "https://", "true", true},
		{protocolHTTP, "http://", "false", false},
		{protocolGRPC, "http://", "false", false},
		{protocolGRPC, "", "true", false},
		{protocolGRPC, "", "", true},
	} {
		t.Run(tt.protocol+" "+tt.scheme+" "+tt.insecure, func(t *testing.T) {
			listener, err := net.Listen("tcp", "127.0.0.1:0")
			if err != nil {
				t.Fatal(err)
			}
			defer listener.Close()
			e, logs := startExporter(t, 1, "BSP_MAX_EXPORT_BATCH_SIZE=1 EXPORTER_OTLP_PROTOCOL="+tt.protocol+
				" EXPORTER_OTLP_ENDPOINT="+tt.scheme+listener.Addr().String()+" EXPORTER_OTLP_INSECURE="+tt.insecure)
			if e == nil || (logs.Len() == 0) != (tt.scheme == "") {
				t.Fatalf("warnings: %v", logs.All())
			}
			defer e.Close()
			e.Sample(nil, nil)(forwardedWrite)
			conn, err := listener.Accept()
			if err != nil {
				t.Fatal(err)
			}
			defer conn.Close()
			const handshakeRecord = 22
			first := make([]byte, 1)
			if _, err := conn.Read(first); err != nil || (first[0] == handshakeRecord) != tt.usesTLS {
				t.Errorf("the connection begins with %q (%v)", first, err)
			}
		})
	}
}

func TestRedirectCannotDropTLS(t *testing.T) {
	plain := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { t.Error("spans were sent in plain text") }))
	defer plain.Close()
	c := &collector{batches: make(chan batch, 1)}
	routes := http.NewServeMux()
	routes.Handle("/v1/traces", c)
	routes.Handle("/moved", http.RedirectHandler("/v1/traces", http.StatusTemporaryRedirect))
	routes.Handle("/plain", http.RedirectHandler(plain.URL, http.StatusTemporaryRedirect))
	server := httptest.NewTLSServer(routes)
	defer server.Close()
	file := filepath.Join(t.TempDir(), "ca.pem")
	if err := os.WriteFile(file, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}), 0o600); err != nil {
		t.Fatal(err)
	}
	t.Setenv("OTEL_EXPORTER_OTLP_CERTIFICATE", file)
	for path, wantSent := range map[string]uint64{"/moved": 1, "/plain": 0} {
		e, logs := startExporter(t, 1, "EXPORTER_OTLP_INSECURE=true EXPORTER_OTLP_TRACES_ENDPOINT="+server.URL+path)
		emitSpans(t.Context(), e.provider.Tracer(""), forwardedWrite)
		if err := e.provider.ForceFlush(t.Context()); err != nil || e.Stats().Sent != wantSent || e.Stats().Failed != 1-wantSent {
			t.Errorf("%s: %+v, %v, warnings %v", path, e.Stats(), err, logs.All())
		}
		e.Close()
	}
}
