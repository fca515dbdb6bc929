package traceexport

import (
	"cmp"
	"fmt"
	"net/url"
	"path"
	"slices"
	"strconv"
	"strings"
)

const (
	protocolHTTP = "http/protobuf"
	protocolGRPC = "grpc"
	schemeTLS    = "https"

	// maxBatchSetting limits the OTEL_BSP_ variables, because the SDK allocates its queue in advance.
	maxBatchSetting = 1_000_000
)

// settings holds the variables that the SDK leaves to the program. It reads the others itself.
type settings struct {
	enabled  bool
	protocol string
	endpoint *url.URL // receives the traces; its scheme decides whether TLS is used
	sampler  sampler
	warnings []string
}

// variables looks up environment variables.
type variables func(name string) string

func (v variables) readText(name string) string { return strings.TrimSpace(v(name)) }

func (v variables) readWord(name string) string { return strings.ToLower(v.readText(name)) }

func (v variables) isTrue(name string) bool { return v.readWord(name) == "true" }

func (v variables) readList(name string) []string {
	return strings.Fields(strings.ReplaceAll(v.readWord(name), ",", " "))
}

// chooseOTLPName returns the name of the exporter's variable for traces if that is set, and otherwise the general name.
func (v variables) chooseOTLPName(suffix string) string {
	if name := "OTEL_EXPORTER_OTLP_TRACES_" + suffix; v.readText(name) != "" {
		return name
	}
	return "OTEL_EXPORTER_OTLP_" + suffix
}

// readSettings returns an error if export is requested but cannot work. The warnings are valid in any case.
func readSettings(v variables) (s settings, err error) {
	exporters, endpoint := v.readList("OTEL_TRACES_EXPORTER"), v.chooseOTLPName("ENDPOINT")
	if v.isTrue("OTEL_SDK_DISABLED") || slices.Contains(exporters, "none") {
		return s, nil
	}
	s.warnings = listUnsupported(v)
	if s.enabled = slices.Contains(exporters, "otlp") || (len(exporters) == 0 && v.readText(endpoint) != ""); !s.enabled {
		return s, nil
	}
	protocol := v.chooseOTLPName("PROTOCOL")
	switch s.protocol = cmp.Or(v.readWord(protocol), protocolHTTP); s.protocol {
	case protocolHTTP, protocolGRPC:
	case "http/json":
		s.protocol = protocolHTTP
		s.warnings = append(s.warnings, protocol+"=http/json is not supported: the node sends http/protobuf to the same endpoint")
	default:
		return s, fmt.Errorf("invalid %s %q: use http/protobuf or grpc", protocol, s.protocol)
	}
	if err := s.readEndpoint(v, endpoint); err != nil {
		return s, err
	}
	if s.sampler, err = readSampler(v); err != nil {
		return s, err
	}
	return s, checkBatchSettings(v)
}

// readEndpoint resolves the endpoint in the named variable, as the specification prescribes. The library would replace an invalid
// endpoint with its default, and would let the variable INSECURE override the scheme. The error omits the value, which may hold
// a password.
func (s *settings) readEndpoint(v variables, name string) error {
	text, insecureName := v.readText(name), v.chooseOTLPName("INSECURE")
	switch {
	case text == "" && s.protocol == protocolGRPC:
		text = "http://localhost:4317"
	case text == "":
		text = "http://localhost:4318"
	case s.protocol != protocolGRPC || strings.ContainsAny(text, "/@"): // only gRPC may omit the scheme, and name just a host and a port
	case v.isTrue(insecureName):
		text = "http://" + text
	default:
		text = "https://" + text
	}
	u, err := url.Parse(text)
	if err != nil || (u.Scheme != "http" && u.Scheme != schemeTLS) || u.Hostname() == "" {
		return fmt.Errorf("invalid %s: use a URL with http or https, such as http://collector:4318", name)
	}
	if insecure := v.readWord(insecureName); insecure != "" && v.isTrue(insecureName) == (u.Scheme == schemeTLS) {
		s.warnings = append(s.warnings, fmt.Sprintf("%s=%s is ignored: the scheme %s of the endpoint decides whether TLS is used",
			insecureName, insecure, u.Scheme))
	}
	s.endpoint = &url.URL{Scheme: u.Scheme, Host: u.Host, Path: path.Join("/", u.Path, "v1/traces")}
	if strings.HasSuffix(name, "_TRACES_ENDPOINT") { // it is used as it is
		s.endpoint.Path = cmp.Or(u.Path, "/")
	}
	return nil
}

func readSampler(v variables) (sampler, error) {
	name := cmp.Or(v.readWord("OTEL_TRACES_SAMPLER"), "parentbased_always_on")
	switch rule, followsParent := strings.CutPrefix(name, "parentbased_"); rule {
	case "always_on":
		return newSampler(1, followsParent), nil
	case "always_off":
		return newSampler(0, followsParent), nil
	case "traceidratio":
		text := cmp.Or(v.readText("OTEL_TRACES_SAMPLER_ARG"), "1")
		if ratio, err := strconv.ParseFloat(text, 64); err == nil && ratio >= 0 && ratio <= 1 {
			return newSampler(ratio, followsParent), nil
		}
		return sampler{}, fmt.Errorf("invalid OTEL_TRACES_SAMPLER_ARG %q: use a ratio from 0 to 1", text)
	}
	return sampler{}, fmt.Errorf("unsupported OTEL_TRACES_SAMPLER %q: use always_on, always_off or traceidratio, "+
		"with or without the prefix parentbased_", name)
}

// checkBatchSettings refuses the values with which the SDK would panic or spin.
func checkBatchSettings(v variables) error {
	for _, name := range []string{"OTEL_BSP_MAX_QUEUE_SIZE", "OTEL_BSP_MAX_EXPORT_BATCH_SIZE", "OTEL_BSP_SCHEDULE_DELAY"} {
		if n, err := strconv.Atoi(cmp.Or(v(name), "1")); err != nil || n < 1 || n > maxBatchSetting {
			return fmt.Errorf("invalid %s %q: use a number from 1 to %d", name, v(name), maxBatchSetting)
		}
	}
	return nil
}

// listUnsupported returns a warning for each requested feature that the node does not have.
func listUnsupported(v variables) (warnings []string) {
	for _, rule := range []struct{ name, accepted, remedy string }{
		{"OTEL_TRACES_EXPORTER", "otlp", "use otlp or none"},
		{"OTEL_PROPAGATORS", "tracecontext baggage", "the node always reads traceparent and tracestate, and no other header"},
		{"OTEL_METRICS_EXPORTER", "none prometheus", "scrape /metrics on the admin port"},
		{"OTEL_LOGS_EXPORTER", "none console", "collect the log from standard error"},
		{"OTEL_CONFIG_FILE", "", "use the other OTEL_ variables"},
		{"OTEL_EXPERIMENTAL_CONFIG_FILE", "", "use the other OTEL_ variables"},
	} {
		for _, word := range v.readList(rule.name) {
			if !slices.Contains(strings.Fields(rule.accepted), word) {
				warnings = append(warnings, fmt.Sprintf("%s=%s is not supported: %s", rule.name, word, rule.remedy))
			}
		}
	}
	return warnings
}
