// The scenario of test_clients.py with Java's HttpClient, which offers h2c by default.

import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse.BodyHandlers;

final HttpClient HTTP = HttpClient.newHttpClient();

HttpRequest.Builder request(String url) {
    return HttpRequest.newBuilder(URI.create(url));
}

void print(HttpRequest.Builder request) throws Exception {
    IO.println(HTTP.send(request.build(), BodyHandlers.ofString()).body());
}

void main(String[] args) throws Exception {
    var url = args[0];
    print(request(url)
        .header("Sprawl-Key", "auth0|123")
        .header("Sprawl-Header-tenant_id", "7")
        .POST(BodyPublishers.ofString("hello")));
    // java.net.URI does not allow an unescaped "|".
    print(request(url + "?key=auth0%7C123&wait=30s&from=time:2020-01-01T00:00:00+02:00"));
    var stream = request(url).header("Accept", "text/event-stream").build();
    try (var lines = HTTP.send(stream, BodyHandlers.ofLines()).body()) {
        IO.println(lines.filter(line -> line.startsWith("data:")).findFirst().get());
    }
    print(request(url)
        .header("Content-Type", "application/x-ndjson")
        .POST(BodyPublishers.ofFile(Path.of(args[1]))));
}
