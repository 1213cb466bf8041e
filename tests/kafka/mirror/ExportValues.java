import org.apache.spark.sql.SparkSession;
import org.apache.spark.sql.streaming.Trigger;

/**
 * A Spark job that writes the new values of the topic "clicks" to text files, and then exits.
 * Arguments: Kafka addresses, and the directory for the checkpoint and the output.
 */
public class ExportValues {
  public static void main(String[] args) throws Exception {
    var spark =
        SparkSession.builder()
            .master("local[1]")
            .config("spark.ui.enabled", false)
            .config("spark.driver.host", "127.0.0.1")
            .config("spark.sql.warehouse.dir", args[1] + "/warehouse")
            .getOrCreate();
    spark
        .readStream()
        .format("kafka")
        .option("kafka.bootstrap.servers", args[0])
        .option("kafka.isolation.level", "read_committed")
        .option("subscribe", "clicks")
        .option("startingOffsets", "earliest")
        .option("failOnDataLoss", true)
        .load()
        .selectExpr("CAST(value AS STRING)")
        .writeStream()
        .format("text")
        .option("checkpointLocation", args[1] + "/checkpoint")
        .trigger(Trigger.AvailableNow())
        .start(args[1] + "/output")
        .awaitTermination();
    spark.stop();
  }
}
