package lockkeeper

import (
	"cmp"
	"io"
	"net"
	"os"
	"regexp"
	"strconv"
	"strings"
	"unicode/utf8"
)

const (
	defaultPort  = "2379"
	maxServers   = 64
	maxFileBytes = 1 << 20
)

var (
	addressForm = regexp.MustCompile(`^(?:\[([\w:.%-]+)]|([\pL\w.-]+))(?::(\d+))?$`)
	schemeForm  = regexp.MustCompile(`^(?:[a-zA-Z+]{1,20}://|embedded:|unix:)`)
	homePrefix  = regexp.MustCompile(`^(?:~|\$HOME|\$\{HOME})/`)
	assignment  = regexp.MustCompile(`^(?:export\s+)?(?:LOCKKEEPER_URL=)?["']*|["']+$`)
	contentLine = regexp.MustCompile(`(?m)^[ \t]*[^#\s].*`)
)

// target is a parsed URL.
type target struct {
	addresses []string
	token     string
	tlsPath   string
	// detour is a further address to fail over to, if any.
	detour string
}

// invalidURL does not quote the URL, which may contain a secret.
func invalidURL(why string) error {
	return errorf(ErrConfig, "invalid URL: %s; use lockkeeper://host:port[,host:port...] "+
		"or file:/path/to/a/url", why)
}

func parseURL(url string) (target, error) {
	url = strings.TrimSpace(url)
	if path, ok := strings.CutPrefix(url, "file:"); ok {
		line, err := readLine(expandHome(strings.TrimPrefix(path, "//")))
		if err != nil && strings.HasPrefix(path, "/proc/") {
			return target{}, errorf(ErrConfig, "only the running command of `lockkeeper lock` or "+
				"`once` can read %s; set LOCKKEEPER_URL to the file's contents", path)
		} else if err != nil {
			return target{}, err
		}
		url = assignment.ReplaceAllString(line, "")
	}
	if rest, ok := strings.CutPrefix(url, "lockkeeper://"); ok {
		return parseServers(rest)
	}
	if strings.HasPrefix(url, "file:") {
		return target{}, invalidURL("the file contains another file: URL")
	}
	if scheme := schemeForm.FindString(url); scheme != "" {
		return target{}, invalidURL("the Go client does not support " + scheme + " URLs")
	}
	return target{}, invalidURL("the URL has no scheme")
}

func parseServers(text string) (target, error) {
	var t target
	list, query, _ := strings.Cut(text, "?")
	if at := strings.LastIndex(list, "@"); at > 0 {
		t.token, list = list[:at], list[at+1:]
	}
	for _, server := range strings.Split(strings.TrimSuffix(list, "/"), ",") {
		address, err := parseAddress(server)
		if err != nil {
			return t, err
		}
		t.addresses = append(t.addresses, address)
	}
	if len(t.addresses) > maxServers {
		return t, invalidURL("the URL lists more than 64 servers")
	}
	for _, option := range strings.Split(query, "&") {
		if path, ok := strings.CutPrefix(option, "tls="); ok && path != "" {
			t.tlsPath = expandHome(path)
		} else if option != "" && option != "discover=true" && option != "discover=false" {
			return t, invalidURL("the only options are tls=PATH and discover=false")
		}
	}
	return t, nil
}

func parseAddress(text string) (string, error) {
	if strings.Contains(text, tokenPrefix) {
		return "", invalidURL("an access token must be followed by @ and the servers")
	}
	parts := addressForm.FindStringSubmatch(text)
	if parts == nil {
		return "", invalidURL("a server must be written as host, host:port or [IPv6 address]:port")
	}
	port := cmp.Or(parts[3], defaultPort)
	if number, err := strconv.ParseUint(port, 10, 16); err != nil || number == 0 {
		return "", invalidURL("a port must be a number from 1 to 65535")
	}
	return net.JoinHostPort(parts[1]+parts[2], port), nil
}

// expandHome is needed because no shell expands a path inside a URL.
func expandHome(path string) string {
	if home, err := os.UserHomeDir(); err == nil {
		return homePrefix.ReplaceAllLiteralString(path, home+"/")
	}
	return path
}

// readLine returns a file's only line that is neither blank nor a comment.
func readLine(path string) (string, error) {
	text, err := readText(path)
	if err != nil {
		return "", err
	}
	lines := contentLine.FindAllString(text, 2)
	if len(lines) != 1 {
		return "", errorf(ErrConfig, "%s must contain exactly one line apart from comments", path)
	}
	return strings.TrimSpace(lines[0]), nil
}

func readText(path string) (string, error) {
	file, err := os.Open(path)
	if err != nil {
		return "", errorf(ErrConfig, "cannot %w", err)
	}
	defer file.Close()
	data, err := io.ReadAll(io.LimitReader(file, maxFileBytes+1))
	if err != nil {
		return "", errorf(ErrConfig, "cannot %w", err)
	} else if len(data) > maxFileBytes {
		return "", errorf(ErrConfig, "%s is larger than 1 MiB", path)
	} else if !utf8.Valid(data) {
		return "", errorf(ErrConfig, "%s is not UTF-8 text", path)
	}
	return strings.TrimPrefix(string(data), "\ufeff"), nil
}
