import java.nio.file.Files;
import java.nio.file.Path;
import org.apache.flink.configuration.GlobalConfiguration;
import org.apache.flink.table.api.TableEnvironment;

/** Submits a SQL file to Flink. Arguments: configuration directory, SQL file, Kafka addresses. */
public class RunSql {
  public static void main(String[] args) throws Exception {
    var tables = TableEnvironment.create(GlobalConfiguration.loadConfiguration(args[0]));
    var script = Files.readString(Path.of(args[1])).replace("\uFEFF", "").replace("${BROKERS}", args[2]);
    // A statement ends with a semicolon at the end of a line.
    for (var statement : script.replaceAll("(?m)^\\h*--.*", "").split("(?m);\\h*$")) {
      if (!statement.isBlank()) {
        tables.executeSql(statement);
      }
    }
  }
}
